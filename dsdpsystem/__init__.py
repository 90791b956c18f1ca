"""Portability layer that hides the differences between Linux, macOS and Windows.

The models, the nodes and the conformance suite use this package, and it depends on none of them. It is not a public
API. Trio, psutil and filelock are imported only by the functions that need them. `_install` similarly hides the
differences between pip, pipx and uv.
"""
