"""Recognize the node of an inference engine, which serves only that engine's sessions (clause V-19).

``dsdp sidecar`` and the vLLM plugin announce a leader, so that drafters connect, and a target with a random name.
"""

from __future__ import annotations

import re

from dsdproto.registry import Role
from dsdproto.wire.messages import Hello, ModelOffer

_PRIVATE_NAME = re.compile("sidecar-[0-9a-f]{8}|vllm-[0-9a-f]{12}")


def is_private_name(name: str) -> bool:
    """Return whether a name has the form of an engine's target. Status documents tell no more about a peer's models."""
    return _PRIVATE_NAME.fullmatch(name) is not None


def is_engine(hello: Hello) -> bool:
    """Return whether a node belongs to an engine. Unlike a user's folder of such a name, its target has no source."""
    return any(
        x.role == Role.VERIFIER and not (x.source or x.profile) and is_private_name(x.name) for x in hello.models
    )


def public_targets(hello: Hello | None) -> list[ModelOffer]:
    """Return the targets of a node that clients may request."""
    return [] if hello is None or is_engine(hello) else [x for x in hello.models if x.role == Role.VERIFIER]
