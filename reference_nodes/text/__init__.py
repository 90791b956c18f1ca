"""The text layer between a request and a token session, for the command line, the HTTP API and the Python client.

The modules here describe a request and a vocabulary. The packages ``models``, ``prompt``, ``images`` and ``response``
build on them, in that order.

May import ``client``, ``text.grammar`` and what those import.
"""
