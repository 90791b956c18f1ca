"""Build HELLO messages and session contracts for fake nodes in simulations, benchmarks and tests."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from dsdproto.registry import NODE_ID_BYTES, VERSION, CommitProfile, Method
from dsdproto.wire.messages import Contract, Hello, Limits, ModelOffer, Sampling


def node_id(name: str) -> bytes:
    """Return ``name`` padded to the length of a node id. A real node id is the digest of a public key."""
    return name.encode().ljust(NODE_ID_BYTES, b"\0")


def hello(name: str, roles: Sequence[int], models: Sequence[ModelOffer] = (), **changes: Any) -> Hello:
    """Return the HELLO of a node with these roles and no features. ``changes`` overrides its fields."""
    made = Hello(
        version_min=VERSION,
        version_max=VERSION,
        node_id=node_id(name),
        instance=bytes(8),
        roles=tuple(sorted(int(role) for role in roles)),
        cluster=bytes(16),
        features=(),
        limits=Limits(max_payload=1 << 20, max_channels=1024, heartbeat_ms=1000),
        models=tuple(models),
        nonce=bytes(16),
        agent="made up",
    )
    return replace(made, **changes)


def contract(
    prompt: tuple[int, ...],
    max_tokens: int,
    vocabulary: tuple[int, bytes],
    *,
    temperature: float = 0.0,
    top_k: int = 0,
    top_p: float = 1.0,
    seed: int = 0,
    **changes: Any,
) -> Contract:
    """Return the contract of a `solo` session that accepts any target model with this vocabulary.

    ``vocabulary`` is (size, digest). ``changes`` overrides the contract's fields.
    """
    sampling = Sampling(
        method=int(Method.COUPLED),
        temperature=round(temperature * 65536),
        top_k=top_k,
        top_p=round(top_p * 65536),
        seed=seed,
    )
    made = Contract(
        prompt=prompt,
        sampling=sampling,
        max_tokens=max_tokens,
        stop_tokens=(),
        vocabulary_size=vocabulary[0],
        vocabulary_digest=vocabulary[1],
        model="",
        commit_profile=int(CommitProfile.SOLO),
    )
    return replace(made, **changes)
