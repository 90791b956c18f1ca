"""Prove that JSON schemas are mutually exclusive, so that ``oneOf`` equals ``anyOf``, which engines can enforce.

The search is incomplete: schemas may be exclusive even if it finds no proof. No I/O.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from itertools import permutations, takewhile
from typing import Any

from dsdpmodels.files._json_pointer import resolve

KINDS = ("null", "boolean", "number", "string", "array", "object")
NAMES = {type(None): "null", bool: "boolean", int: "number", float: "number", str: "string", list: "array"}
"""JSON type names by Python type. Any other type is an object."""
BOUNDS = {"string": "Length", "array": "Items", "object": "Properties"}
"""Suffix of the min/max size keywords, by JSON type."""
STEPS = 20_000
"""Maximum number of schemas to examine, over all proofs for one document."""
VALUES_PER_STEP = 16
"""Number of ``enum`` values or property names that count as one step."""
DEPTH = 12
"""Maximum depth of properties and items to follow, since references may be cyclic."""

type SchemaInDocument = tuple[Any, Any]
"""A schema, and the document that its ``$ref``s point into."""
type Parts = list[tuple[Mapping[str, Any], Any]]
"""Schemas that a value must all match, each with its document."""


class Exclusion:
    """Proves exclusion between the schemas of one document, within a shared budget of steps."""

    def __init__(self, steps: int = STEPS) -> None:
        self._left = steps

    def spend(self, steps: int) -> bool:
        """Charge steps to the budget, and return whether any remain."""
        self._left -= steps
        return self._left > 0

    def overlap(self, asked: Sequence[SchemaInDocument], given: Sequence[SchemaInDocument]) -> tuple[int, int] | None:
        """Return indices of two schemas such that output for the first may also match the second, or None.

        :param asked: the schemas that constrain the output: those of ``given``, or stricter ones.
        """
        for first, second in permutations(range(len(given)), 2):
            if not self.impossible((asked[first], given[second])):
                return first, second
        return None

    def impossible(self, schemas: Iterable[SchemaInDocument], depth: int = 0) -> bool:
        """Return whether it can be proved that no value matches all of the schemas."""
        parts = [part for placed in schemas for part in _parts(*placed)]
        return depth < DEPTH and all(self._never(kind, parts, depth) for kind in KINDS)

    def _never(self, kind: str, parts: Parts, depth: int) -> bool:
        """Return whether no value of this JSON type matches all parts."""
        schemas = [schema for schema, _ in parts]
        listed = sum(len(_list(schema, "enum")) + len(_list(schema, "required")) for schema in schemas)
        if not self.spend(len(parts) + listed // VALUES_PER_STEP):
            return False
        if not all(_may_be(kind, schema) for schema in schemas) or _bounds_conflict(kind, schemas):
            return True
        values = [some for some in map(enum_values, schemas) if some is not None]
        if values:
            left = set(values[0]).intersection(*values[1:])
            if not any(found == kind and _within(kind, value, schemas) for found, value in left):
                return True
        needed = takewhile(lambda inner: self.spend(len(inner) // VALUES_PER_STEP), _needed(kind, parts))
        if any(self.impossible(inner, depth + 1) for inner in needed):
            return True
        return self._no_option(kind, parts, depth)

    def _no_option(self, kind: str, parts: Parts, depth: int) -> bool:
        """Return whether every alternative of an ``anyOf`` or ``oneOf`` in the parts is impossible."""
        for number, (schema, document) in enumerate(parts):
            for keyword in ("anyOf", "oneOf"):
                if isinstance(schema.get(keyword), list):
                    rest = {name: value for name, value in schema.items() if name != keyword}
                    others = [*parts[:number], (rest, document), *parts[number + 1 :]]
                    options = (_parts(option, document) for option in schema[keyword])
                    return all(self._never(kind, others + option, depth) for option in options)
        return False


def _parts(schema: Any, document: Any) -> Parts:
    """Return a schema together with those that it includes through ``$ref`` and ``allOf``."""
    found: Parts = []
    left, seen = [schema], set()
    while left:
        node = left.pop()
        if node is False:
            found.append(({"enum": []}, document))
        elif isinstance(node, Mapping):
            found.append((node, document))
            reference = node.get("$ref")
            if isinstance(reference, str) and reference not in seen:
                seen.add(reference)
                left.append(resolve(reference, document))
            left += _list(node, "allOf")
    return found


def _list(schema: Mapping[str, Any], keyword: str) -> list[Any]:
    found = schema.get(keyword)
    return found if isinstance(found, list) else []


def _may_be(kind: str, schema: Mapping[str, Any]) -> bool:
    kinds = _list(schema, "type") or [schema.get("type", kind)]
    return kind in kinds or (kind == "number" and "integer" in kinds)


def _is_integer(schema: Mapping[str, Any]) -> bool:
    """Return whether numbers must be integers."""
    kinds = _list(schema, "type") or [schema.get("type")]
    return "integer" in kinds and "number" not in kinds


def enum_values(schema: Any) -> set[tuple[str, Hashable]] | None:
    """Return a schema's ``const`` or ``enum`` values, each with its JSON type, or None if it has neither."""
    if not isinstance(schema, Mapping) or not ("const" in schema or isinstance(schema.get("enum"), list)):
        return None
    return {_value_key(value) for value in ([schema["const"]] if "const" in schema else schema["enum"])}


def _value_key(value: Any) -> tuple[str, Hashable]:
    """Return a hashable key with JSON Schema's equality: 1 equals 1.0, but not true."""
    kind = NAMES.get(type(value), "object")
    if kind == "array":
        return kind, tuple(map(_value_key, value))
    return kind, frozenset((name, _value_key(item)) for name, item in value.items()) if kind == "object" else value


def _bounds_conflict(kind: str, schemas: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether the min and max bounds contradict each other."""
    if kind in BOUNDS:
        minimums, maximums = (_numbers(schemas, f"{end}{BOUNDS[kind]}") for end in ("min", "max"))
        return max(minimums, default=0) > min(maximums, default=float("inf"))
    low, high = _numbers(schemas, "minimum"), _numbers(schemas, "maximum")
    above, below = _numbers(schemas, "exclusiveMinimum"), _numbers(schemas, "exclusiveMaximum")
    return kind == "number" and (
        any(first > last for first in low for last in high)
        or any(first >= last for first in above for last in high + below)
        or any(first >= last for first in low for last in below)
    )


def _numbers(schemas: Sequence[Mapping[str, Any]], keyword: str) -> list[float]:
    found = [schema[keyword] for schema in schemas if keyword in schema]
    return [number for number in found if isinstance(number, int | float) and not isinstance(number, bool)]


def _within(kind: str, value: Any, schemas: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether a value satisfies the bounds and types."""
    if kind == "number":
        if value % 1 and any(map(_is_integer, schemas)):
            return False
        return not _bounds_conflict(kind, [*schemas, {"minimum": value, "maximum": value}])
    return kind != "string" or not _bounds_conflict(
        kind, [*schemas, {"minLength": len(value), "maxLength": len(value)}]
    )


def _needed(kind: str, parts: Parts) -> Iterable[list[SchemaInDocument]]:
    """Yield, for each required property or item, the schemas that it must match."""
    if kind == "object":
        names = [name for schema, _ in parts for name in _list(schema, "required") if isinstance(name, str)]
        for name in dict.fromkeys(names):
            yield [(_property(schema, name), document) for schema, document in parts]
    elif kind == "array":
        first = max(len(_prefix_items(schema)) for schema, _ in parts) + 1
        for place in range(min(first, int(max(_numbers([schema for schema, _ in parts], "minItems"), default=0)))):
            yield [(_item(schema, place), document) for schema, document in parts]


def _property(schema: Mapping[str, Any], name: str) -> Any:
    """Return the schema of a property, or True if it is unconstrained or hard to determine."""
    named = schema.get("properties")
    if isinstance(named, Mapping) and name in named:
        return named[name]
    return "patternProperties" in schema or schema.get("additionalProperties", True)


def _prefix_items(schema: Mapping[str, Any]) -> list[Any]:
    """Return the schemas of an array's positional items."""
    return _list(schema, "prefixItems") or _list(schema, "items")


def _item(schema: Mapping[str, Any], place: int) -> Any:
    firsts = _prefix_items(schema)
    if place < len(firsts):
        return firsts[place]
    return schema.get("additionalItems" if isinstance(schema.get("items"), list) else "items", True)


def tag_of(options: Sequence[Any]) -> str | None:
    """Return a discriminator: a property whose constant values differ in each option, as in a tagged union."""
    objects = [isinstance(option, Mapping) and _may_be("object", option) for option in options]
    given = [option.get("properties") if may_be else None for option, may_be in zip(options, objects)]
    named = [properties for properties in given if isinstance(properties, Mapping)]
    if not named or len(named) < len(given):
        return None
    return next((name for name in named[0] if _differ(properties.get(name) for properties in named)), None)


def _differ(schemas: Iterable[Any]) -> bool:
    seen: set[tuple[str, Hashable]] = set()
    for schema in schemas:
        values = enum_values(schema)
        if not values or not seen.isdisjoint(values):
            return False
        seen |= values
    return True
