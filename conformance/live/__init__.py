"""Level 3: the suite is every neighbour of one live node, over TLS.

``_kit`` has the harness and the mocks. The cases are in ``_core``, ``_extensions`` and ``_generated``. They import only
the kit, and nothing imports them.
"""
