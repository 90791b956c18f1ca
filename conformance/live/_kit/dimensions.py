"""Shared helpers of the cases for overflow (`counters/*`), state changes (`transitions/*`) and size (`scale/*`).

These families register one check many times, with different parameters.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any

from conformance.case import ALONE, case
from conformance.case import Rung as SuiteLevel
from conformance.live._kit.peer import Peer
from conformance.verdict import Skipped
from dsdproto.registry import Role

Check = Callable[..., Awaitable[None]]
COUNTERS = "counters"
TRANSITIONS = "transitions"
SCALE = "scale"
BOUNDARIES = {8: 1 << 8, 16: 1 << 16, 32: 1 << 31}
"""The lowest value that does not fit in a u8, u16 or i32."""
WITH_VOTERS: dict[str, Any] = {"serial": "voters", "timeout": 180.0, "extension": "quorum"}
"""Options of a case that connects voters to a leader, which would also enlist them for other cases."""
_OTHER_FIELDS_BYTES = 1024  # Allowance for everything in a message except its tokens.


def register(family: str, role: Role, name: str, title: str, clauses: str, check: Check, **options: Any) -> None:
    """Register `FAMILY/ROLE-NAME`. ``clauses`` is separated by spaces, and ``options`` go to :func:`case`."""
    options.setdefault("rung", SuiteLevel.LIVE)
    if role is Role.STAGE:
        options["serial"] = ALONE  # A stage serves one head at a time.
    case_id = f"{family}/{role.name.lower()}-{name}"
    case(case_id, title, clauses=tuple(clauses.split()), role=role, **options)(check)


def counter(
    role: Role, name: str, subject: str, clauses: str, check: Check, widths: Iterable[int], **options: Any
) -> None:
    """Register one case for each width in bits. ``check`` receives the value to pass as ``boundary``."""
    for bits in widths:
        title = f"{subject} beyond {31 if bits == 32 else bits} bits"
        bound = partial(check, boundary=BOUNDARIES[bits])
        register(COUNTERS, role, f"{name}-{bits}-bits", title, clauses, bound, **options)


def filler(count: int) -> tuple[int, ...]:
    """Return ordinary tokens whose period is not a power of two, so that a wrapped index reads a different one."""
    return tuple(4 + index % 251 for index in range(count))


def max_payload(peer: Peer) -> int:
    """Return the node's frame size limit in bytes."""
    assert peer.their is not None  # The node's HELLO.
    return peer.their.limits.max_payload


def max_tokens_per_message(peer: Peer) -> int:
    """Return how many tokens fit within the node's frame size limit."""
    return (max_payload(peer) - _OTHER_FIELDS_BYTES) // 3


def require_payload(peer: Peer, tokens: int) -> None:
    """Raise Skipped if the node does not accept a message with this many tokens."""
    if tokens > max_tokens_per_message(peer):
        raise Skipped(f"{tokens} tokens exceed the node's max_payload of {max_payload(peer)} bytes (F-2)")
