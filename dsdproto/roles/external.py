"""The verifier role of an engine that generates by itself, for ``open_node(seats=...)`` (clause V-19)."""

from dsdproto.roles._external_verifier import ExternalVerifier

__all__ = ["ExternalVerifier"]
