"""Walk the subschemas of a JSON schema. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

NAMED = ("properties", "patternProperties", "$defs", "definitions")
LISTED = ("anyOf", "oneOf", "allOf", "prefixItems", "items")
INNER = ("items", "additionalItems", "additionalProperties", "not", "if", "then", "else", "contains", "propertyNames")
"""Keywords that hold subschemas: by name, as a list, or singly. ``items`` could be a list in earlier drafts."""


def schemas_in(schema: Any, place: str = "#") -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield (``$ref`` path, subschema) for a schema and all of its subschemas, children first."""
    if not isinstance(schema, dict):
        return
    for keyword, value in schema.items():
        inner: list[tuple[str, Any]] = []
        if keyword in NAMED and isinstance(value, dict):
            inner = [(f"/{escaped(name).replace('%', '%25')}", item) for name, item in value.items()]
        elif keyword in LISTED and isinstance(value, list):
            inner = [(f"/{number}", item) for number, item in enumerate(value)]
        elif keyword in INNER:
            inner = [("", value)]
        for step, item in inner:
            yield from schemas_in(item, f"{place}/{keyword}{step}")
    yield place, schema


def escaped(name: str) -> str:
    return name.replace("~", "~0").replace("/", "~1")
