"""Networking between nodes: discovery, TCP and TLS transport, and the links that carry the protocol.

May import ``addresses``, ``callers``, ``cluster``, ``runtime``, ``trust`` and what those import.
"""
