"""Finds code points that a node may not use because they are not assigned, private or grease (clause R-2)."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from typing import Any

from dsdproto.registry import (
    FIRST_MANDATORY_PRIVATE_KEY,
    GREASE_FEATURES,
    GREASE_KEYS,
    DetachReason,
    DismissReason,
    ErrorCode,
    Feature,
    Role,
)
from dsdproto.wire.codec import payload_item
from dsdproto.wire.frames import Frame
from dsdproto.wire.messages import Detach, Dismiss, Error, Goodbye, Hello
from dsdproto.wire.schema import SPECS, Array, Sub

FIRST_PRIVATE = 0xC000
"""Start of the private-use range for features, roles, error codes and reasons."""


def unassigned(frame: Frame, message: Any, roles: Container[int]) -> Iterator[str]:
    """Yield a description of each unassigned code point in a message sent by a node with these roles."""
    yield from _keys(type(message), payload_item(frame))
    match message:
        case Hello():
            yield from _numbers("feature", message.features, (*Feature, *GREASE_FEATURES))
            yield from _numbers("role", message.roles, tuple(Role))
        # On session channels, leaders and voters forward other nodes' codes (clauses L-3, E-5).
        case Error() if frame.channel == 0 or not (Role.LEADER in roles or Role.VOTER in roles):
            yield from _numbers("error code", (message.code,), tuple(ErrorCode))
        case Detach():
            yield from _numbers("reason", (message.reason,), tuple(DetachReason))
        case Dismiss():
            yield from _numbers("reason", (message.reason,), tuple(DismissReason))
        case Goodbye():
            yield from _numbers("reason", (message.reason,), (0,))


def _numbers(what: str, used: Iterable[int], assigned: Container[int]) -> Iterator[str]:
    return (f"{what} {number:#06x}" for number in used if number < FIRST_PRIVATE and number not in assigned)


def _keys(record: type, item: dict[int, Any]) -> Iterator[str]:
    spec = SPECS[record]
    for key in sorted(item.keys() - spec.keys):
        if key < FIRST_MANDATORY_PRIVATE_KEY and not (record is Hello and key in GREASE_KEYS):
            yield f"key {key} of {record.__name__}"
    for field in spec.fields:
        if isinstance(field.kind, Sub | Array) and field.key in item:
            for inner in item[field.key] if isinstance(field.kind, Array) else (item[field.key],):
                yield from _keys(field.kind.record, inner)
