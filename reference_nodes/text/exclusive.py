"""Whether schemas exclude each other: ``oneOf`` among such says the same as ``anyOf``, which engines can keep.

It looks for a proof. Where it finds none, they may still exclude each other. No I/O.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from itertools import permutations, takewhile
from typing import Any, TypeAlias

from reference_nodes.text.keywords import resolve

KINDS = ("null", "boolean", "number", "string", "array", "object")
NAMES = {type(None): "null", bool: "boolean", int: "number", float: "number", str: "string", list: "array"}
"""Kinds of values; all others are objects."""
BOUNDS = {"string": "Length", "array": "Items", "object": "Properties"}
"""How the keywords end that bound a size."""
STEPS = 20_000
"""Schemas looked at, for all proofs about a document."""
WORDS = 16
"""Values of an ``enum``, or names of properties, that count as one step."""
DEPTH = 12
"""Levels of properties and items, which may go round in a circle."""

Placed: TypeAlias = tuple[Any, Any]
"""A schema, and the document that its ``$ref``s point into."""
Parts: TypeAlias = list[tuple[Mapping[str, Any], Any]]


class Exclusion:
    """Proofs about the schemas of one document, which share an effort."""

    def __init__(self, steps: int = STEPS) -> None:
        self._left = steps

    def spend(self, steps: int) -> bool:
        """Count work; whether it may be done."""
        self._left -= steps
        return self._left > 0

    def overlap(self, asked: Sequence[Placed], given: Sequence[Placed]) -> tuple[int, int] | None:
        """Numbers of two schemas such that an answer to the first may fit the second too. None: there are none.

        :param asked: what answers are held to: the schemas of ``given``, or closer ones.
        """
        for first, second in permutations(range(len(given)), 2):
            if not self.impossible((asked[first], given[second])):
                return first, second
        return None

    def impossible(self, schemas: Iterable[Placed], depth: int = 0) -> bool:
        """Whether it is certain that nothing fits all of them."""
        parts = [part for placed in schemas for part in _parts(*placed)]
        return depth < DEPTH and all(self._never(kind, parts, depth) for kind in KINDS)

    def _never(self, kind: str, parts: Parts, depth: int) -> bool:
        """Whether no value of that kind fits all parts."""
        schemas = [schema for schema, _ in parts]
        listed = sum(len(_list(schema, "enum")) + len(_list(schema, "required")) for schema in schemas)
        if not self.spend(len(parts) + listed // WORDS):
            return False
        if not all(_may_be(kind, schema) for schema in schemas) or _no_room(kind, schemas):
            return True
        words = [some for some in map(words_of, schemas) if some is not None]
        if words:
            left = set(words[0]).intersection(*words[1:])
            if not any(found == kind and _within(kind, value, schemas) for found, value in left):
                return True
        needed = takewhile(lambda inner: self.spend(len(inner) // WORDS), _needed(kind, parts))
        if any(self.impossible(inner, depth + 1) for inner in needed):
            return True
        return self._no_option(kind, parts, depth)

    def _no_option(self, kind: str, parts: Parts, depth: int) -> bool:
        """Whether each alternative of some part is excluded."""
        for number, (schema, document) in enumerate(parts):
            for keyword in ("anyOf", "oneOf"):
                if isinstance(schema.get(keyword), list):
                    rest = {name: value for name, value in schema.items() if name != keyword}
                    others = [*parts[:number], (rest, document), *parts[number + 1 :]]
                    options = (_parts(option, document) for option in schema[keyword])
                    return all(self._never(kind, others + option, depth) for option in options)
        return False


def _parts(schema: Any, document: Any) -> Parts:
    """A schema and those that are laid over it."""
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


def _whole(schema: Mapping[str, Any]) -> bool:
    """Whether numbers have to be integers."""
    kinds = _list(schema, "type") or [schema.get("type")]
    return "integer" in kinds and "number" not in kinds


def words_of(schema: Any) -> set[tuple[str, Hashable]] | None:
    """The values that a schema names, each with its kind. None: it names none."""
    if not isinstance(schema, Mapping) or not ("const" in schema or isinstance(schema.get("enum"), list)):
        return None
    return {_word(value) for value in ([schema["const"]] if "const" in schema else schema["enum"])}


def _word(value: Any) -> tuple[str, Hashable]:
    """Equal for what JSON Schema holds to be equal: 1 and 1.0, but not 1 and true."""
    kind = NAMES.get(type(value), "object")
    if kind == "array":
        return kind, tuple(map(_word, value))
    return kind, frozenset((name, _word(item)) for name, item in value.items()) if kind == "object" else value


def _no_room(kind: str, schemas: Sequence[Mapping[str, Any]]) -> bool:
    """Whether the bounds exclude everything."""
    if kind in BOUNDS:
        least, most = (_numbers(schemas, f"{end}{BOUNDS[kind]}") for end in ("min", "max"))
        return max(least, default=0) > min(most, default=float("inf"))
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
    """Whether the bounds and types leave a value."""
    if kind == "number":
        if value % 1 and any(map(_whole, schemas)):
            return False
        return not _no_room(kind, [*schemas, {"minimum": value, "maximum": value}])
    return kind != "string" or not _no_room(kind, [*schemas, {"minLength": len(value), "maxLength": len(value)}])


def _needed(kind: str, parts: Parts) -> Iterable[list[Placed]]:
    """For each property or item that has to be there: what it has to fit."""
    if kind == "object":
        names = [name for schema, _ in parts for name in _list(schema, "required") if isinstance(name, str)]
        for name in dict.fromkeys(names):
            yield [(_property(schema, name), document) for schema, document in parts]
    elif kind == "array":
        first = max(len(_firsts(schema)) for schema, _ in parts) + 1
        for place in range(min(first, int(max(_numbers([schema for schema, _ in parts], "minItems"), default=0)))):
            yield [(_item(schema, place), document) for schema, document in parts]


def _property(schema: Mapping[str, Any], name: str) -> Any:
    """True where nothing is said, or what is said is hard to tell."""
    named = schema.get("properties")
    if isinstance(named, Mapping) and name in named:
        return named[name]
    return "patternProperties" in schema or schema.get("additionalProperties", True)


def _firsts(schema: Mapping[str, Any]) -> list[Any]:
    """Schemas of items with a place of their own."""
    return _list(schema, "prefixItems") or _list(schema, "items")


def _item(schema: Mapping[str, Any], place: int) -> Any:
    firsts = _firsts(schema)
    if place < len(firsts):
        return firsts[place]
    return schema.get("additionalItems" if isinstance(schema.get("items"), list) else "items", True)


def tag_of(options: Sequence[Any]) -> str | None:
    """A property that has other words in each object, as unions of classes have it."""
    objects = [isinstance(option, Mapping) and _may_be("object", option) for option in options]
    given = [option.get("properties") if may_be else None for option, may_be in zip(options, objects)]
    named = [properties for properties in given if isinstance(properties, Mapping)]
    if not named or len(named) < len(given):
        return None
    return next((name for name in named[0] if _differ(properties.get(name) for properties in named)), None)


def _differ(schemas: Iterable[Any]) -> bool:
    seen: set[tuple[str, Hashable]] = set()
    for schema in schemas:
        words = words_of(schema)
        if not words or not seen.isdisjoint(words):
            return False
        seen |= words
    return True
