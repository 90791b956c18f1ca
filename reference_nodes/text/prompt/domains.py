"""Derive a request's cache domain, caller tag and retention."""

from __future__ import annotations

import hmac
import os
from hashlib import sha256

from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from dsdproto.policy.fair_share import CALLER_BYTES
from dsdproto.registry import DEFAULT_RETENTION_S
from reference_nodes.callers.caller import OWNER, Caller
from reference_nodes.running import Node
from reference_nodes.text.request import Request


def api_key_secret(api_key: str, cluster_id: bytes) -> bytes:
    """Return the secret from which all machines of a cluster with this API key derive the same domains.

    Leaders and verifiers see a domain, and could test guesses at the key against it. So the hash is slow (0.1 s).
    """
    return Scrypt(b"dsdp api key domain" + cluster_id, 32, n=1 << 15, r=8, p=1).derive(api_key.encode())


def session_domain(node: Node, request: Request) -> bytes | None:
    """Return the ``domain`` of a request's sessions. None stands for the node's own."""
    if not request.cache_prompt:
        return bytes(32)
    if request.caller.secret is None:
        return cache_domain(node, request)
    return hmac.digest(request.caller.secret, (request.cache_salt or "").encode("utf-8", "surrogatepass"), "sha256")


def cache_domain(node: Node, request: Request) -> bytes | None:
    """Return a domain that only this node can derive (clause V-20).

    The owner, keyless callers, each key and each guest have their own. It cannot be derived from the salt alone, and no
    salt gives access to another's domain (clause G-6).
    """
    salt, guest, caller = request.cache_salt, request.guest, request.caller
    if guest is not None:
        purpose = "dsdp guest domain"
    elif caller != OWNER:
        purpose = "dsdp api domain" if caller.secret is None else "dsdp key domain"
    elif salt is not None:
        purpose = "dsdp cache salt"
    else:
        return None
    secret = b"" if node.identity is None else node.identity.secret(purpose)
    return sha256(secret + (guest or caller.secret or b"") + (salt or "").encode("utf-8", "surrogatepass")).digest()


def caller_tag(node: Node, caller: Caller) -> bytes:
    """Return the tag by which verifiers share their capacity (clause CA-1). Only a key changes its first half."""
    secret = caller.secret or (b"" if node.identity is None else node.identity.secret("dsdp caller tag"))
    # No salt encodes to 0xff, so a tag never reveals a domain. A machine's commands differ in their process.
    halves = ascii((caller.kind, caller.key)), ascii(caller.user or os.getpid())
    return b"".join(hmac.digest(secret, b"\xff" + each.encode(), "sha256")[:CALLER_BYTES] for each in halves)


def retention_of(node: Node, request: Request) -> float:
    """Return the seconds for which this node may keep a request's content after its last use."""
    wanted_s = 0 if request.guest else max(request.retention_s or 0, node.config.retention_s)
    return min(max(wanted_s, DEFAULT_RETENTION_S), node.config.max_retention_s)
