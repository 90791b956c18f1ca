"""Parse the fields of request bodies, under each API's names. No I/O.

May import ``http.base`` and what that imports.
"""
