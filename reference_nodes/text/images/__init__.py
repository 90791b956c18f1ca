"""Plan and encode a request's images, here or on a peer.

May import ``text.prompt`` and what that imports.
"""
