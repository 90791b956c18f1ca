"""Parse and validate a JSON request field by field. Unconsumed fields are tracked, so none is silently ignored."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from reference_nodes.http.base.errors import ApiError, invalid
from reference_nodes.http.base.spooled_body import discard_references
from reference_nodes.http.parsers.tracking import TrackedObject, track, unread_at_root, unwrap
from reference_nodes.text.schema.nesting import deeper_than

MAX_VALUES = 1 << 18
"""Maximum commas in a body, equal to the maximum tokens in a sequence. Parsing more would be slow and pointless."""
MAX_DEPTH = 200
"""Maximum nesting depth of a body, because later consumers such as chat templates are recursive."""
KINDS: dict[type, str] = {str: "a string", int: "a whole number", float: "a number", bool: "true or false",
                          list: "an array", dict: "an object"}  # fmt: skip


class Fields:
    """One JSON object of a request. Reading a field consumes it.

    :param where: the object's path for error messages, such as ``messages[0]``; empty at the top level.
    """

    def __init__(self, value: object, where: str = "") -> None:
        """Raises :class:`ApiError` if ``value`` is not an object."""
        if not isinstance(value, dict):
            raise ApiError(400, f"`{where or 'the body'}` must be an object.", param=where or None, code="invalid_type")
        self.where = where
        self.tracked: TrackedObject = track(value)
        # Treat null as absent: client libraries use both.
        self._left = {name: item for name, item in value.items() if item is not None}
        self._aliases: dict[str, str] = {}
        """The client's name for each renamed field."""

    def rename(self, alias: str, field: str) -> None:
        """Read ``alias`` as ``field``. Raises :class:`ApiError` if that has another value."""
        if self.has(field):
            agreed({self.name(field): self._left[field], self.name(alias): unwrap(self.raw(alias))})
        else:
            self._left[field] = self._left.pop(alias)
            self._aliases[field] = alias

    def name(self, field: str) -> str:
        """Return a field's full path, for error messages."""
        field = self._aliases.get(field, field)
        return f"{self.where}.{field}" if self.where else field

    def has(self, field: str) -> bool:
        return field in self._left

    def raw(self, field: str) -> Any:
        """Consume a field without checking its type. Returns None if it is absent."""
        return None if self._left.pop(field, None) is None else self.tracked.consume(self._aliases.get(field, field))

    def take[Value](self, field: str, kind: type[Value]) -> Value | None:
        """Consume a field of type ``kind``, or return None if absent. 1 equals 1.0. Raises :class:`ApiError`."""
        value = self.raw(field)
        return None if value is None else checked(value, kind, self.name(field))

    def take_if[Value](self, field: str, kind: type[Value]) -> Value | None:
        """Consume a field only if it has type ``kind``."""
        return self.raw(field) if isinstance(self._left.get(field), kind) else None

    def options(self, field: str) -> Fields:
        """Consume a field only if it is an object, and return its fields, or none."""
        return Fields(self.take_if(field, dict) or {}, self.name(field))

    def objects(self, field: str) -> Iterator[Fields]:
        """Consume an optional array of objects. Raises :class:`ApiError`."""
        items = self.take(field, list) or []
        return (Fields(item, f"{self.name(field)}[{index}]") for index, item in enumerate(items))

    def accept(self, field: str, *values: object) -> None:
        """Consume a field only if it has one of ``values``, which ask for what happens anyway."""
        if field in self._left and any(same(self._left[field], value) for value in values):
            self.discard(field)

    def discard(self, *fields: str) -> None:
        """Consume labels and IDs, which ask for nothing."""
        for field in fields:
            unwrap(self.raw(field))

    def ignore(self, field: str) -> None:
        """Report a field as ignored, where leaving it unread would reject the request."""
        if (value := unwrap(self.raw(field))) is not None:
            discard_references(value)
            self.report(f".{field}")

    def skip(self, kind: str) -> None:
        """Report this whole object as ignored, with its type."""
        discard_references(unwrap(self.tracked))
        self.report(f":{kind}")

    def report(self, suffix: str) -> None:
        """Report this object's path, followed by ``suffix``, as ignored."""
        self.tracked.notes.append(suffix)

    def rest(self) -> dict[str, Any]:
        """Consume the remaining fields, to pass them to another parser."""
        return {field: self.raw(field) for field in list(self._left)}

    def need[Value](self, field: str, kind: type[Value]) -> Value:
        """Consume a required field. Raises :class:`ApiError`."""
        value = self.take(field, kind)
        if value is None:
            raise invalid(self.name(field), "is missing.", "missing_required_parameter")
        return value

    def choose(self, field: str, among: Sequence[str], default: str) -> str:
        """Consume a string field that must be one of ``among``. Raises :class:`ApiError`."""
        value = self.take(field, str)
        if value is not None and value not in among:
            raise invalid(self.name(field), f"is {value!r}; it can be {', '.join(map(repr, among))}.")
        return default if value is None else value

    @property
    def left(self) -> Mapping[str, Any]:
        """The fields not yet consumed, by name."""
        return self._left

    def end(self) -> None:
        """Raise :class:`ApiError` for the first field that was not consumed."""
        for field in self._left:
            raise invalid(self.name(field), "is not a known field; omit it.", "unsupported_parameter")


def same(one: object, other: object) -> bool:
    """Compare JSON values. Unlike in Python, ``true`` is not 1."""
    return one == other and isinstance(one, bool) == isinstance(other, bool)


def agreed[Value](aliases: Mapping[str, Value | None]) -> Value | None:
    """Return the value of a setting that has several names, or None. Raises :class:`ApiError` if they disagree."""
    given = [name for name, value in aliases.items() if value is not None]
    for name in given[1:]:
        if not same(aliases[name], aliases[given[0]]):
            raise invalid(name, f"contradicts `{given[0]}`; omit one of them.")
    return aliases[given[0]] if given else None


def checked[Value](value: object, kind: type[Value], name: str) -> Value:
    """Return ``value`` if it has type ``kind``. Raises :class:`ApiError`."""
    if kind is float and isinstance(value, int) and not isinstance(value, bool):
        value = float(value) if abs(value) < 1 << 64 else math.inf
    if kind is int and isinstance(value, float) and value.is_integer():
        value = int(value)  # some languages serialize all numbers as floats
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        raise invalid(name, f"must be {KINDS[kind]}.", "invalid_type")
    return value


def replace_surrogates(value: Any) -> Any:
    """Return a JSON value with U+FFFD for each unpaired surrogate, which no tokenizer accepts.

    JavaScript clients send one when they cut a string inside an emoji.
    """
    if isinstance(value, str):
        return value if value.isascii() else value.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
    if isinstance(value, list):
        return list(map(replace_surrogates, value))
    if isinstance(value, dict):
        return {replace_surrogates(name): replace_surrogates(item) for name, item in value.items()}
    return value


def read_json(body: bytes) -> Any:
    """Like :func:`parse_json`. The current response reports the top-level fields that remain unread."""
    document = track(parse_json(body))
    unread = unread_at_root.get(None)
    if unread is not None and isinstance(document, TrackedObject):
        unread.update(document.unread)
        document.unread = unread
    return document


def parse_json(body: bytes) -> Any:
    """Parse a JSON body in UTF-8, UTF-16 or UTF-32, with or without a byte order mark. Raises :class:`ApiError`."""
    if (commas := body.count(b",")) > MAX_VALUES:
        raise ApiError(
            413, f"The JSON body has too many values: {commas} commas, and the limit is {MAX_VALUES}.", code="too_large"
        )
    try:
        found = json.loads(body, object_pairs_hook=_reject_duplicate_keys, parse_constant=_no_constant)
        if deeper_than(found, MAX_DEPTH):
            raise RecursionError
        return replace_surrogates(found)
    except UnicodeDecodeError as error:
        what = f"byte 0x{body[error.start]:02x} at position {error.start}"
        raise ApiError(400, f"The body is not in {error.encoding.upper()}: {what}.", code="invalid_json") from error
    except RecursionError:
        text = f"The body is nested too deeply: the limit is {MAX_DEPTH} levels."
        raise ApiError(400, text, code="invalid_json") from None
    except ValueError as error:
        raise ApiError(400, f"The body is not JSON: {error}.", code="invalid_json") from error


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        twice = next(name for name, count in Counter(name for name, _ in pairs).items() if count > 1)
        raise ValueError(f"the key {twice!r} appears twice in one JSON object")
    return found


def _no_constant(name: str) -> Any:
    raise ValueError(f"{name} is not a JSON number")
