"""Rewrite or reject JSON Schema keywords that the grammar engine enforces only approximately. No I/O.

The result may be stricter than the original schema: it may exclude some valid responses, but allows no invalid one.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from decimal import Decimal
from itertools import chain
from typing import Any

from dsdpmodels.files._json_pointer import resolve
from reference_nodes.text.schema.formats import FORMATS, HOST_LENGTH, PYDANTIC, STANDARD, UUID, ZOD_DURATION
from reference_nodes.text.schema.keywords import schemas_in
from reference_nodes.text.schema.one_of import make_exclusive
from reference_nodes.text.schema.patterns import ANY, Unenforceable, literal, translate_pattern

NUMBERS = {"minimum": math.inf, "exclusiveMinimum": math.inf, "maximum": -math.inf, "exclusiveMaximum": -math.inf}
"""Numeric bound keywords, each with the direction that leads into the allowed range."""
MAX_EXACT_INTEGER = 1 << 53
"""The magnitude up to which a 64-bit float represents every integer exactly."""
MAX_BOUND = int(math.nextafter(1 << 63, 0))
"""The largest usable bound, because the engine converts bounds to 64-bit integers."""
COUNTS = tuple(f"{end}{what}" for end in ("min", "max") for what in ("Length", "Items", "Properties"))
KINDS: dict[str, tuple[type, str]] = {
    **dict.fromkeys(COUNTS, (int, "a whole number")),
    **dict.fromkeys(("required", "enum", "allOf", "anyOf", "oneOf"), (list, "an array")),
    **dict.fromkeys(("properties", "patternProperties"), (dict, "an object")),
    **dict.fromkeys(("pattern", "format"), (str, "a string")),
}
"""Expected type and its description, for each keyword that this module reads."""
UNSUPPORTED_KEYWORDS = frozenset((
    "not", "if", "contains", "uniqueItems", "propertyNames", "unevaluatedItems", "unevaluatedProperties",
    "dependentRequired", "dependentSchemas", "dependencies", "$dynamicRef", "$recursiveRef",
))  # fmt: skip
"""Constraints that the engine rejects, or skips in a lenient schema."""
ENGINE_FORMATS = ("duration", "email", "ipv4", "ipv6", "uri", "uuid")
"""Formats that the engine enforces itself."""

Faults = Iterator[tuple[str, str]]
"""Keywords that cannot be enforced, each with an error message."""


def make_enforceable(
    asked: dict[str, Any], given: Mapping[str, Any], lenient: bool, unenforced: set[str] | None = None
) -> str:
    """Modify ``asked`` so that all output the engine allows is valid under ``given``. Return an error message or "".

    :param asked: the copy of the schema that will be passed to the engine.
    :param given: the user's original schema.
    :param lenient: ignore what cannot be enforced instead of rejecting it, except numbers that would be altered.
    :param unenforced: receives the keywords that a lenient schema loses.
    """
    unenforced = set() if unenforced is None else unenforced
    for keyword, fault in _rewrite(asked, given):
        if not lenient:
            return fault
        unenforced.add(keyword)
    for path, schema in schemas_in(asked):
        if fault := _tighten_numbers(schema):
            return f"{fault} (at {path})"
        if lenient:
            unenforced.update(_skipped_by_engine(schema))
            _bound_unique_items(schema)
    return ""


def _rewrite(prepared: dict[str, Any], original: Mapping[str, Any]) -> Faults:
    schemas = list(schemas_in(prepared))
    malformed = [(key, f"{fault} (at {path})") for path, schema in schemas for key, fault in _check_types(schema)]
    yield from malformed
    if malformed:  # The analysis of `oneOf` relies on valid types.
        yield from (("oneOf", "the schema is malformed") for _, schema in schemas if "oneOf" in schema)
    elif fault := make_exclusive(prepared, original):
        yield "oneOf", fault
    for _, schema in schemas:
        _rewrite_property_names(schema, prepared)
    for path, schema in schemas:
        for keyword, fault in chain(_translate_strings(schema), _check_min_properties(schema)):
            yield keyword, f"{fault} (at {path})"


def _skipped_by_engine(schema: Mapping[str, Any]) -> Iterator[str]:
    yield from UNSUPPORTED_KEYWORDS & schema.keys()
    types = schema.get("type", "string")
    allows_strings = "string" in (types if isinstance(types, list) else [types])
    if allows_strings and schema.get("format") not in (None, *ENGINE_FORMATS):
        yield "format"


def _bound_unique_items(schema: dict[str, Any]) -> None:
    """Limit a set of enum values to their number, or a small model repeats them until the context is full."""
    items = schema.get("items")
    if schema.get("uniqueItems") and isinstance(items, dict) and "enum" in items and "prefixItems" not in schema:
        num_values = len(items["enum"])
        schema["maxItems"] = min(schema.get("maxItems", num_values), num_values)


def _check_types(schema: dict[str, Any]) -> Faults:
    for keyword in [keyword for keyword in schema if keyword in KINDS]:
        kind, description = KINDS[keyword]
        if type(schema[keyword]) is not kind:
            del schema[keyword]
            yield keyword, f"`{keyword}` must be {description}"


def _tighten_numbers(schema: dict[str, Any]) -> str:
    """Tighten or reject large numbers. The engine reads them as binary64, which is inexact beyond 2^53."""
    for keyword, inside in NUMBERS.items():
        bound = schema.get(keyword)
        if isinstance(bound, int | float) and abs(bound) > MAX_EXACT_INTEGER:
            if abs(bound) > MAX_BOUND and (bound < 0) != (inside > 0):
                return f"`{keyword}` excludes every 64-bit number, and larger ones cannot be enforced"
            near = float(max(-MAX_BOUND, min(bound, MAX_BOUND)))
            # The engine uses either the float's exact value or its shortest decimal form.
            while any(each > bound if inside < 0 else each < bound for each in (near, Decimal(repr(near)))):
                near = math.nextafter(near, inside)
            schema[keyword] = int(near)
    for keyword in ("const", "enum"):
        inexact = _inexact_number(schema.get(keyword))
        if inexact is not None:
            return f"`{keyword}` has {inexact}, which is too large to generate exactly: write it as a string"
    return ""


def _inexact_number(value: Any) -> float | None:
    """Return a number in a JSON value that the engine would output with different digits, or None."""
    if isinstance(value, int | float):
        return value if abs(value) > MAX_EXACT_INTEGER else None
    inner = value.values() if isinstance(value, Mapping) else value if isinstance(value, list) else ()
    return next((found for item in inner if (found := _inexact_number(item)) is not None), None)


def _check_min_properties(schema: Mapping[str, Any]) -> Faults:
    """Reject a `minProperties` that cannot be enforced: undeclared keys may repeat, and then count only once."""
    minimum, needed = schema.get("minProperties"), schema.get("required")
    named = len(set(map(str, needed))) if isinstance(needed, list) else 0
    closed = schema.get("additionalProperties") is False and "patternProperties" not in schema
    if not closed and isinstance(minimum, int) and minimum > named + 1:
        yield "minProperties", f"`minProperties` can be at most {named + 1} here, one more than `required` lists"


def _translate_strings(schema: dict[str, Any]) -> Faults:
    """Translate patterns to the engine's syntax, and formats to patterns."""
    own = schema.pop("pattern", None)
    patterns = []
    try:
        if own is not None and (own, schema.get("format")) != (ZOD_DURATION, "duration"):
            patterns = translate_pattern(own)
    except Unenforceable as error:
        yield "pattern", f"`pattern` has {error}"
    if pattern := _format(schema, has_pattern=own is not None):
        patterns.append(f"^({pattern})$")
    if patterns:
        schema["pattern"], *more = patterns
        if more:
            schema["allOf"] = [*schema.get("allOf", []), *({"pattern": pattern} for pattern in more)]
    try:
        if "patternProperties" in schema:
            schema["patternProperties"] = _keys(schema["patternProperties"])
    except Unenforceable as error:
        yield "patternProperties", f"a pattern of `patternProperties` has {error}"
        del schema["patternProperties"]
        schema.pop("additionalProperties", None)


def _keys(patterns: Mapping[str, Any]) -> dict[str, Any]:
    found = {}
    for pattern, values in patterns.items():
        first, *more = translate_pattern(pattern)
        if more or first in found:
            raise Unenforceable(
                "look-around, which is unsupported here"
                if more
                else "the same regex as another key, which is unsupported"
            )
        found[first] = values
    return found


def _format(schema: dict[str, Any], has_pattern: bool) -> str:
    """Remove a format that the engine must not see, and return the pattern that replaces it, or an empty string.

    :param has_pattern: the schema has its own pattern, which is how zod defines its custom formats.
    """
    name = schema.get("format")
    if name in FORMATS:
        if name == "hostname":
            schema["maxLength"] = min(schema.get("maxLength", HOST_LENGTH), HOST_LENGTH)
        return FORMATS[schema.pop("format")]
    if name is None or name in STANDARD:
        return ""
    if has_pattern or "allOf" in schema:
        del schema["format"]
    elif name in PYDANTIC:
        return PYDANTIC[schema.pop("format")]
    return ""


def _rewrite_property_names(schema: dict[str, Any], document: Mapping[str, Any]) -> None:
    """Rewrite ``propertyNames``, as generated for dictionaries and records, with ``patternProperties``."""
    names = schema.get("propertyNames")
    if isinstance(names, dict) and names.keys() == {"$ref"}:
        names = resolve(names["$ref"], document)
    if not (names is True or isinstance(names, dict)):
        return
    constraints = (
        {} if names is True else {key: value for key, value in names.items() if (key, value) != ("type", "string")}
    )
    if not constraints:
        del schema["propertyNames"]
    elif not schema.keys() & {"properties", "patternProperties"} and (pattern := _pattern_of(constraints)):
        del schema["propertyNames"]
        schema["patternProperties"] = {pattern: schema.get("additionalProperties", True)}
        schema["additionalProperties"] = False


def _pattern_of(names: Mapping[str, Any]) -> str:
    """Return the pattern equivalent to a string schema with a single constraint, or an empty string."""
    words = [names["const"]] if "const" in names else names.get("enum")
    if len(names) == 1 and words and all(isinstance(word, str) for word in words):
        return f"^({'|'.join(map(literal, words))})$"
    if names.keys() <= {"minLength", "maxLength"}:
        return f"^{ANY}{{{names.get('minLength', 0)},{names.get('maxLength', '')}}}$"
    return f"^{UUID}$" if names == {"format": "uuid"} else names.get("pattern", "") if len(names) == 1 else ""
