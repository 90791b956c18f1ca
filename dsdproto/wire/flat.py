"""Fast path of the codec: read and write the most common payloads in one pass, without intermediate CBOR items.

A message is *flat* if it has only unsigned integers, byte strings and token strings. A result is fully validated and
equals that of :mod:`dsdproto.wire.schema`. For anything else the functions return None, and that general path decides.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from struct import Struct
from struct import error as StructError
from typing import Any, NamedTuple

from dsdproto.wire.kinds import Bytes, Fault, Tokens, Uint
from dsdproto.wire.schema import SPECS
from dsdproto.wire.tokens import TOKEN_BYTES, pack_tokens, unpack_tokens

UINT, BYTES, OTHER = 0, 2, -1
"""CBOR major types. OTHER marks a field that the fast path cannot read, so it must be absent."""
EMPTY_MAP = 0xA0
LONG_KEY = 24
"""Smallest map key that takes two bytes. It is also the first of those bytes."""
ARGUMENT_DECODERS = {
    24: (Struct(">B").unpack_from, 1, 24),
    25: (Struct(">H").unpack_from, 2, 1 << 8),
    26: (Struct(">I").unpack_from, 4, 1 << 16),
    27: (Struct(">Q").unpack_from, 8, 1 << 32),
}
"""For each CBOR additional information value with a separate argument: its unpack function, its size in bytes, and the
smallest argument that needs this size (clause B-4)."""
ARGUMENT_ENCODERS = (
    *[(Struct(">BBB").pack, 24)] * 9,
    *[(Struct(">BBH").pack, 25)] * 8,
    *[(Struct(">BBI").pack, 26)] * 16,
    *[(Struct(">BBQ").pack, 27)] * 32,
)
"""By argument bit length, 0 to 64: the pack function for key, head and argument, and the additional information."""
_short = Struct("BB").pack


class FlatField(NamedTuple):
    """Precomputed description of one message field."""

    key: int
    major: int
    low: int
    high: int
    """bounds of the integer, or of the string's length in bytes"""
    unpack: Callable[[bytes], Any] | None
    """converts a byte string to the field's value; None if no conversion is needed"""
    put: Callable[[Any, Any], None]
    """the field's slot setter, ``put(message, value)``"""
    optional: bool


@cache
def flat_fields(cls: type) -> tuple[FlatField, ...]:
    """Return the fields of a record class in key order, or an empty tuple if the fast path cannot handle the class."""
    fields = []
    for field in SPECS[cls].fields:
        kind, put = field.kind, vars(cls)[field.name].__set__
        major, low, high, unpack = OTHER, 0, 0, None
        if isinstance(kind, Uint):
            major, low, high = UINT, kind.min, kind.max
        elif isinstance(kind, Bytes):
            major, low, high = BYTES, kind.min, kind.max
        elif isinstance(kind, Tokens):
            major, low, high = BYTES, TOKEN_BYTES * kind.min_items, TOKEN_BYTES * kind.max_items
            unpack = unpack_tokens
        elif field.absent is not None:  # It is mandatory, or its absence stands for an empty list.
            return ()
        fields.append(FlatField(field.key, major, low, high, unpack, put, field.optional))
    return tuple(fields)


@cache
def _plain_fields(cls: type) -> tuple[tuple[Any, ...], ...]:
    """Return (first key byte, *field) for each field, as plain tuples, which unpack twice as fast as named ones."""
    return tuple((min(field.key, LONG_KEY), *field) for field in flat_fields(cls))


def read_flat(cls: type, payload: bytes) -> Any | None:
    """Decode a payload as a message of class ``cls``. Return None if it is invalid or not flat."""
    fields = _plain_fields(cls)
    if not fields:
        return None
    built: Any = object.__new__(cls)
    at = 1
    try:
        left = payload[0] - EMPTY_MAP
        for first, key, major, low, high, unpack, put, optional in fields:
            if not left or payload[at] != first or (first == LONG_KEY and payload[at + 1] != key):
                if not optional:
                    return None
                put(built, None)
                continue
            left -= 1
            if first == LONG_KEY:
                at += 1
            head = payload[at + 1]
            at += 2
            if head >> 5 != major:
                return None
            value: Any = head & 31
            if value > 23:
                read, size, least = ARGUMENT_DECODERS[value]
                (value,) = read(payload, at)
                at += size
                if value < least:
                    return None
            if not low <= value <= high:
                return None
            if major == BYTES:
                start, at = at, at + value
                value = payload[start:at]
                if unpack is not None:
                    value = unpack(value)
            put(built, value)
        # Keys that are not in the table are left over.
        if left or at != len(payload):
            return None
        check = SPECS[cls].check
        if check is not None:
            check(built)
    except (LookupError, ValueError, StructError, Fault):
        return None
    return built


@cache
def _named_fields(cls: type) -> tuple[tuple[Any, ...], ...]:
    """Return (name, key, value type, lower bound, upper bound, optional) for each field, for encoding."""
    if cls not in SPECS:
        return ()
    types = {Uint: int, Bytes: bytes, Tokens: tuple}
    return tuple(
        (field.name, flat.key, types.get(type(field.kind)), flat.low, flat.high, flat.optional)
        for field, flat in zip(SPECS[cls].fields, flat_fields(cls))
    )


def write_flat(message: Any) -> bytes | None:
    """Encode a message's payload. Return None if the message is invalid or not flat."""
    cls: type = type(message)
    fields = _named_fields(cls)
    if not fields:
        return None
    parts = [b""]
    try:
        for name, key, kind, low, high, optional in fields:
            value = getattr(message, name)
            if type(value) is not kind:
                if value is None and optional:
                    continue
                return None
            if kind is int:
                major, number, string = UINT << 5, value, b""
            else:
                string = value if kind is bytes else pack_tokens(value)
                major, number = BYTES << 5, len(string)
            if not low <= number <= high:
                return None
            if number < 24:
                parts.append(_short(key, major | number) + string)
            else:
                write, information = ARGUMENT_ENCODERS[number.bit_length()]
                parts.append(write(key, major | information, number) + string)
            if key >= LONG_KEY:
                parts[-1] = LONG_KEY.to_bytes() + parts[-1]
        check = SPECS[cls].check
        if check is not None:
            check(message)
    except (TypeError, ValueError, Fault):
        return None
    parts[0] = (EMPTY_MAP + len(parts) - 1).to_bytes()
    return b"".join(parts)
