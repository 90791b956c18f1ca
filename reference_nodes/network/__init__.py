"""Networking between nodes: discovery, TCP and TLS transport, and the links that carry the protocol."""
