"""Run a request's sessions, and turn their tokens into text and statistics. Start at ``stream``.

May import ``node``, ``receipts``, ``text.images`` and what those import.
"""
