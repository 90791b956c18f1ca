"""Groups: node ids of a session's voters, one after the other in one byte string (SPEC.md, clause Q-1)."""

from __future__ import annotations

from collections.abc import Sequence

from dsdproto.registry import MAX_GROUP, NODE_ID_BYTES


def join_group(members: Sequence[bytes]) -> bytes:
    """Node ids as the wire carries them."""
    return b"".join(members)


def split_group(group: bytes) -> tuple[bytes, ...]:
    """The inverse of :func:`join_group`. Raises ValueError for what is no group (clause Q-1)."""
    members = tuple(group[at : at + NODE_ID_BYTES] for at in range(0, len(group), NODE_ID_BYTES))
    if len(group) % NODE_ID_BYTES or not 1 <= len(members) <= MAX_GROUP or len(members) % 2 == 0:
        raise ValueError(
            f"invalid voter list of {len(group)} bytes: expected an odd number of {NODE_ID_BYTES}-byte node ids, "
            f"at most {MAX_GROUP}"
        )
    if len(set(members)) != len(members):
        raise ValueError("a node id appears twice in the commit group; voters must be distinct")
    return members
