"""The one path from a completion request to its response, in OpenAI's format. Other APIs adapt to it.

May import ``http.parsers`` and what that imports.
"""
