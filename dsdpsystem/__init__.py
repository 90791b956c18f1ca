"""What Linux, macOS and Windows do differently, behind functions that mean the same on each.

The models, the nodes and the conformance suite all use it, and it knows none of them. It is no interface for other
programs. Trio, psutil and filelock are imported only by the functions that need them. `_install` does the same for pip,
pipx and uv.
"""
