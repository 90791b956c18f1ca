"""Reads the status document of another node, which may be of any version and hold anything."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from dsdproto.identity import SHORT_CHARACTERS
from reference_nodes.paths import DEFAULT_NAME, name_of_host
from reference_nodes.plain import plain

LARGEST = 1 << 63
"""No counter gets so far; sums of smaller numbers still fit a float."""


@dataclass(frozen=True, slots=True)
class StatusView:
    """A JSON value. What is missing, or has another type than the reader expects, reads as empty."""

    value: object

    def __getitem__(self, key: str) -> StatusView:
        return StatusView(self.value.get(key) if isinstance(self.value, dict) else None)

    def __iter__(self) -> Iterator[StatusView]:
        return map(StatusView, self.value if isinstance(self.value, list | tuple) else ())

    def __bool__(self) -> bool:
        return bool(self.value)

    def items(self) -> list[tuple[str, StatusView]]:
        return [(key, StatusView(value)) for key, value in self.value.items()] if isinstance(self.value, dict) else []

    @property
    def string(self) -> str:
        """The text as it was sent, for comparing names. It is not safe to print."""
        return self.value if isinstance(self.value, str) else ""

    @property
    def text(self) -> str:
        """One line that is safe to print."""
        return " ".join(plain(self.value).split()) if isinstance(self.value, str) else ""

    @property
    def number(self) -> float:
        """Never negative, and finite."""
        return self.value if isinstance(self.value, int | float) and 0 <= self.value < LARGEST else 0


def short(node: str) -> str:
    """The short form of a node id's text."""
    return node.replace("-", "")[:SHORT_CHARACTERS]


def names_in(*documents: StatusView) -> dict[str, str]:
    """Names of machines by the text of their node ids. What a node says of itself goes before what others say of it.

    Where two have one name, the short node id follows in brackets.
    """
    entries = [entry for each in documents for entry in (*each["leader"]["totals"]["drafters"], *each["links"])]
    found = [(entry["node"].text, entry["machine"].text) for entry in entries]
    found += [(each["node"].text, each["machine_name"].text or _released_name(each)) for each in documents]
    names = {node: name for node, name in found if node and name not in ("", DEFAULT_NAME)}
    called = list(names.values())
    return {node: f"{name} ({short(node)})" if called.count(name) > 1 else name for node, name in names.items()}


def _released_name(document: StatusView) -> str:
    """Version 0.3.0 tells the name of its identity and its host name."""
    name = document["name"].text
    return name_of_host(document["machine"].text) if name == DEFAULT_NAME else name
