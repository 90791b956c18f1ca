"""Build the grammars that constrain a response. No I/O.

May import ``errors``, ``text.parsing`` and what those import.
"""
