"""Reference nodes: the sans-IO role machines of `dsdproto`, run with Trio, real sockets and real models.

docs/reference/api.md says which names are public. Each package says what it owns and may import, and
``ORDER`` in tests/project/test_imports.py enforces that.
"""
