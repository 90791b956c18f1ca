"""Derive a request's cache domain and retention."""

from __future__ import annotations

from hashlib import sha256

from dsdproto.registry import DEFAULT_RETENTION_S
from reference_nodes.running import Node
from reference_nodes.text.request import Request


def cache_domain(node: Node, salt: str | None, guest: bytes | None) -> bytes | None:
    """Return the domain whose sessions may share a prefix cache (clause V-20).

    It cannot be derived from the salt alone, and no salt gives access to a guest's domain (clause G-6).
    """
    if salt is None and guest is None:
        return None
    purpose = "dsdp cache salt" if guest is None else "dsdp guest domain"
    secret = b"" if node.identity is None else node.identity.secret(purpose)
    return sha256(secret + (guest or b"") + (salt or "").encode("utf-8", "surrogatepass")).digest()


def retention_of(node: Node, request: Request) -> float:
    """Return the seconds for which this node may keep a request's content after its last use."""
    wanted_s = 0 if request.guest else max(request.retention_s or 0, node.config.retention_s)
    return min(max(wanted_s, DEFAULT_RETENTION_S), node.config.max_retention_s)
