"""Turn a valid message into one that must be refused, by damaging one of its fields or what surrounds it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from conformance.live._kit.links import FATAL_FRAME
from conformance.live._kit.sessions import flip_last_bit
from dsdproto.registry import Finish
from dsdproto.wire.codec import encode_payload, type_of
from dsdproto.wire.frames import encode_frame

UNKNOWN_KEY, AFTER_FATAL_FRAME, UNCHANGED = "unknown key", "after a fatal frame", "unchanged"
"""Defects that are not those of a field. The last is for a message that the node's state forbids."""
PRIVATE_KEY, PRIVATE_CODE = 254, 0xC000
"""Even, and so refused by a node that does not know them (clause R-1)."""


def outside(vocabulary: int) -> int:
    """Return a token id that is outside the vocabulary, although its low 16 bits are an ordinary token's."""
    return (vocabulary | 0xFFFF) + 6


_DAMAGE: dict[str, Callable[[Any, int], Any]] = {
    **dict.fromkeys(("round", "view", "position", "job", "last", "seed"), lambda value, _: value + 1),
    **dict.fromkeys(("height", "accepted", "ref"), lambda value, _: value + 200),
    **dict.fromkeys(("base", "digest", "profile", "vocabulary_digest"), lambda x, _: flip_last_bit(x or bytes(32))),
    **dict.fromkeys(("method", "commit_profile"), lambda *_: PRIVATE_CODE),
    "tokens": lambda value, vocabulary: (*value[:-1], outside(vocabulary)),
    "vocabulary_size": lambda value, _: value + 1,
    "committed": lambda *_: 0,
    "token": lambda _, vocabulary: outside(vocabulary),
    "finish": lambda value, _: int(Finish.LENGTH) if value is None else None,
    "model": lambda value, _: f"{value},e=1",
    "group": lambda value, _: value[:32] + flip_last_bit(value[32:64]) + value[64:],
    "max_context": lambda *_: (1 << 32) - 1,
}
"""By a field's name: a function from its valid value and the vocabulary size to an invalid value."""


def damaged(message: Any, path: str, vocabulary: int) -> Any:
    """Return the message with an invalid value in the field at ``path``, such as `contract.sampling.method`."""
    name, _, inner = path.partition(".")
    value = getattr(message, name)
    return replace(message, **{name: damaged(value, inner, vocabulary) if inner else _DAMAGE[name](value, vocabulary)})


def encode_with(defect: str, message: Any, channel: int) -> bytes:
    """Return the bytes to send. A field's defect must already be in the message."""
    payload = encode_payload(message, {PRIVATE_KEY: 0} if defect == UNKNOWN_KEY else {})
    return FATAL_FRAME * (defect == AFTER_FATAL_FRAME) + encode_frame(type_of(message), channel, payload)
