"""Analyze and rewrite JSON schemas for the grammar engine. No I/O.

May import nothing else of ``reference_nodes``.
"""
