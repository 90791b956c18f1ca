"""The HTTP/1.1 server: listeners, connections and their limits.

May import ``http.base`` and what that imports.
"""
