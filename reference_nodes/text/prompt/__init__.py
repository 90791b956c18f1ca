"""Build a request's prompt and decoding parameters: defaults, templates, reasoning and truncation.

May import ``text.models`` and what that imports.
"""
