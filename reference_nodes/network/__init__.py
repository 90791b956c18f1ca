"""Networking between nodes: discovery, TCP and TLS transport, and the links that carry the protocol.

May import ``addresses``, ``cluster``, ``polling``, ``runtime``, ``trust`` and what those import.
"""
