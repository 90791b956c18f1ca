"""Record which fields of a request body the parsers consume, so that all others can be reported. No I/O.

Consuming a field does not consume the fields inside it. A parser reads those too, or uses the value whole with
:func:`unwrap`. So a field that no parser knows is found at any depth.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

MAX_NAME_CHARACTERS = 128
unread_at_root: ContextVar[dict[str, None]] = ContextVar("unread_at_root")
"""The unread top-level names of the current request's body. It has no values, so it does not keep the body alive."""


class TrackedObject(dict[str, Any]):
    """A JSON object with a record of its use. Ordinary dict access consumes nothing."""

    __slots__ = ("children", "notes", "unread")

    def __init__(self, value: dict[str, Any]) -> None:
        super().__init__(value)
        self.unread = {name: None for name, item in value.items() if item is not None}
        """An ordered set."""
        self.children: dict[str, Any] = {}
        """The consumed objects and arrays, as the parser got them."""
        self.notes: list[str] = []
        """Further things to report, as suffixes of this object's path."""

    def consume(self, name: str) -> Any:
        """Mark a field as read and return its value, in which objects are tracked."""
        self.unread.pop(name, None)
        value = self[name]
        if name not in self.children and isinstance(value, dict | list):
            self.children[name] = list(map(track, value)) if isinstance(value, list) else track(value)
        return self.children.get(name, value)

    def leftovers(self, path: str = "") -> Iterator[tuple[str, str, Any]]:
        """Yield (path, name, value) for each unread field at any depth, and (path, "", None) for each note."""
        prefix = f"{path}." if path else ""
        for name in self.unread:
            yield prefix + name[:MAX_NAME_CHARACTERS], name, unwrap(self[name])
        for note in self.notes:
            yield (path + note[:MAX_NAME_CHARACTERS]).removeprefix("."), "", None
        for name, child in self.children.items():
            where = prefix + name[:MAX_NAME_CHARACTERS]
            # An object that was already tracked belongs to the body that this one was translated from.
            if isinstance(child, list):
                for index, (item, original) in enumerate(zip(child, self[name])):
                    if item is not original:
                        yield from item.leftovers(f"{where}[{index}]")
            elif child is not self[name]:
                yield from child.leftovers(where)


def track(value: Any) -> Any:
    """Wrap an object that is not tracked yet. Return any other value unchanged."""
    return TrackedObject(value) if isinstance(value, dict) and not isinstance(value, TrackedObject) else value


def unwrap(value: Any) -> Any:
    """Mark all of a value as consumed, such as a schema or a call's arguments, and return it as plain JSON."""
    if isinstance(value, list):
        return [unwrap(item) if isinstance(item, TrackedObject) else item for item in value]
    if not isinstance(value, TrackedObject):
        return value
    value.unread.clear()
    value.children.clear()
    return dict(value)
