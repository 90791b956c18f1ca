"""What all routes share: options, access control, errors, request bodies, metrics and the model list.

May import ``draft_models``, ``text.response`` and what those import.
"""
