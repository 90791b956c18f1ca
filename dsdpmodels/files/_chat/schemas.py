"""Tool schemas for templates that write them in a notation of their own, and know only some keywords.

What such a template drops depends on the types, the nesting and even the names in a schema, so each tool is rendered
alone and compared with its schema.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from dsdpmodels.files._json_pointer import resolve

from .adapt import Adapter, adapt, join
from .check import Render
from .normalize import Tool

Schema = Mapping[str, Any]

MAX_EXPANSION = 8
"""Inlined references may add this many times a schema's size. Without a bound, growth can be exponential."""
DEFINITIONS = ("$defs", "definitions")
UNCHECKED = ("type", "required", "title", "$schema", "$id", "$comment")
"""Keywords that templates translate, or that do not affect a call."""
ESCAPE = re.compile(r"\\+(?:u([0-9a-f]{4})|x([0-9a-f]{2})|[a-z])?")
SAMPLE = {
    "type": "object",
    "properties": {
        "type": {"type": "integer", "enum": [17, 19], "default": 17, "description": "Size."},
        "stops": {"type": "array", "items": {"$ref": "#/$defs/Stop"}, "maxItems": 23},
        "speed": {"anyOf": [{"const": "express"}, {"type": ["number", "null"], "minimum": 29}]},
        "labels": {"type": "object"},
    },
    "required": ["undeclared"],
    "$defs": {"Stop": {"type": "object", "properties": {"postcode": {"type": "string", "x-note": "digits"}}}},
}


def renders_whole_schemas(render: Render, adapters: Collection[Adapter]) -> bool:
    return _Comparison(render, adapters).missing(SAMPLE) == set()


def adapt_tools(render: Render, adapters: Collection[Adapter], tools: Sequence[Tool]) -> list[Tool]:
    """Simplify the schemas that the template does not render whole, and add what it still drops to the description."""
    comparison = _Comparison(render, adapters)
    return [
        {**tool, "function": _adapt(comparison, tool["function"])} if "function" in tool else tool for tool in tools
    ]


def _adapt(comparison: _Comparison, function: Mapping[str, Any]) -> Mapping[str, Any]:
    schema = function.get("parameters")
    if not isinstance(schema, Mapping) or comparison.missing(schema) == set():
        return function
    shown = rest = _simplify(schema)
    if (missing := comparison.missing(shown)) is None:
        # Some templates need a type for every value, and others fail on a type that they do not know.
        shown = _outline(rest, {"type": "any"})
        if comparison.missing(shown) is None:
            shown = _outline(rest, {})
    else:
        rest = _select(shown, missing)
    note = f"JSON Schema details: {json.dumps(rest, ensure_ascii=False)}" if rest else ""
    return {**function, "description": join(function.get("description") or "", note), "parameters": shown}


class _Comparison:
    """Compares the words in a schema with the words that it adds to a prompt."""

    def __init__(self, render: Render, adapters: Collection[Adapter]) -> None:
        self._render, self._messages = render, adapt([{"role": "user", "content": "Text."}], adapters)
        self._baseline = self._rendered(_outline({}, {})) or Counter()

    def _rendered(self, schema: Schema) -> Counter[str] | None:
        tool = {"type": "function", "function": {"name": "f", "description": "", "parameters": schema}}
        try:
            return Counter(_words(self._render(self._messages, [tool])))
        except Exception:  # A template is untrusted code, and may raise anything.
            return None

    def missing(self, schema: Schema) -> set[str] | None:
        """Return the words that the template drops, or None if it refuses the schema."""
        if (rendered := self._rendered(schema)) is None:
            return None
        missing = set(Counter(_schema_words(schema)) - (rendered - self._baseline))
        # A property called `type` or `description` could be mistaken for the template's own words.
        for name in {"type", "description", "properties", "required", "nullable"}.intersection(_names(schema)):
            renamed = self._rendered(_rename(schema, name))
            if renamed is None or renamed.total() > rendered.total():
                missing.add(name)
        return missing


def _words(text: str) -> list[str]:
    """Split a text into words, with the same result before and after JSON or Python escaping."""
    return re.findall(r"\w+", ESCAPE.sub(lambda found: chr(int(found[1] or found[2] or "20", 16)), text))


def _properties(schema: Any) -> Schema:
    properties = schema.get("properties") if isinstance(schema, Mapping) else None
    return properties if isinstance(properties, Mapping) else {}


def _names(schema: Any) -> Iterator[str]:
    """Yield the names of the properties at any depth."""
    if isinstance(schema, Mapping):
        yield from _properties(schema)
        for inner in (*_properties(schema).values(), schema.get("items")):
            yield from _names(inner)


def _rename(schema: Any, name: str) -> Any:
    if not isinstance(schema, Mapping):
        return schema
    out = {key: _rename(value, name) if key == "items" else value for key, value in schema.items()}
    if properties := _properties(schema):
        out["properties"] = {key.upper() if key == name else key: _rename(properties[key], name) for key in properties}
    return out


def _schema_words(schema: Any) -> Iterator[str]:
    """Yield the words of property names, descriptions, enum values and constraints."""
    if isinstance(schema, Mapping):
        for name, inner in _properties(schema).items():
            yield from _words(name)
            yield from _schema_words(inner)
        for keyword, value in schema.items():
            if keyword in ("anyOf", "$ref"):  # Their values may have no words that count.
                yield from _words(keyword)
            if keyword not in (*UNCHECKED, "properties"):
                yield from _schema_words(value)
    elif isinstance(schema, list):
        for item in schema:
            yield from _schema_words(item)
    elif schema is not None and not isinstance(schema, bool):
        yield from _words(str(schema))


def _select(schema: Any, words: set[str]) -> Schema:
    """Return the parts of a schema that contain any of the words."""
    if not isinstance(schema, Mapping):
        return {}
    keywords = (key for key in schema if key != "properties")
    selected = {key: schema[key] for key in keywords if not words.isdisjoint(_schema_words({key: schema[key]}))}
    for name, inner in _properties(schema).items():
        if not words.isdisjoint(_words(name)):
            selected.setdefault("properties", {})[name] = inner
        elif part := _select(inner, words):
            selected.setdefault("properties", {})[name] = part
    return selected


def _simplify(root: Schema) -> Schema:
    """Inline `$ref` and unwrap optional values. Recursive references stay, with their definitions."""
    budget, unresolved = MAX_EXPANSION * len(str(root)), False

    def visit(schema: Any, active: tuple[str, ...]) -> Any:
        nonlocal budget, unresolved
        if not isinstance(schema, Mapping):
            return schema
        out = dict(schema)
        if reference := out.get("$ref"):
            target = resolve(reference, root)
            if isinstance(target, Mapping) and reference not in active and budget > 0 and _compatible(target, out):
                budget -= len(str(target))
                del out["$ref"]
                return visit(_merge(target, out), (*active, reference))
            unresolved = True
        for keyword in ("anyOf", "oneOf", "allOf"):
            if isinstance(options := out.get(keyword), list):
                others = [option for option in options if option != {"type": "null"}]
                if len(others) == 1 and isinstance(others[0], Mapping) and _compatible(others[0], out):
                    del out[keyword]
                    return visit(_merge(others[0], out) | ({"nullable": True} if len(options) > 1 else {}), active)
        if isinstance(types := out.get("type"), list) and len(types) == 2 and "null" in types:
            out |= {"type": types[1 - types.index("null")], "nullable": True}
        if "const" in out:
            out["enum"] = [out.pop("const")]
        for keyword, value in out.items():
            if keyword == "properties":
                out[keyword] = {name: visit(inner, active) for name, inner in _properties(schema).items()}
            elif keyword in ("items", "prefixItems", "additionalProperties", "anyOf", "oneOf", "allOf"):
                out[keyword] = [visit(v, active) for v in value] if isinstance(value, list) else visit(value, active)
            elif keyword not in DEFINITIONS:
                unresolved |= "$ref" in str(value)
        return out

    simple = visit(root, ("#",))
    return {keyword: value for keyword, value in simple.items() if unresolved or keyword not in DEFINITIONS}


def _compatible(inner: Schema, outer: Schema) -> bool:
    """Return whether two schemas can be merged without one overwriting the other."""
    return all(inner[key] == outer[key] for key in inner.keys() & outer.keys() - {"title", "description", "$ref"})


def _merge(inner: Schema, outer: Schema) -> dict[str, Any]:
    descriptions = dict.fromkeys(str(each["description"]) for each in (outer, inner) if each.get("description"))
    return {**inner, **outer} | ({"description": " ".join(descriptions)} if descriptions else {})


def _outline(schema: Schema, unknown: Schema) -> Schema:
    """Reduce a schema to the names and types of its properties. `unknown` stands for a value of any type."""
    properties: dict[str, Schema] = {}
    for name, inner in _properties(schema).items():
        kind = inner.get("type") if isinstance(inner, Mapping) else None
        properties[name] = {**({"type": kind} if isinstance(kind, str) else unknown), "description": ""}
        if kind == "object":  # Command R+ reads the type of its values without a test.
            properties[name] = {**properties[name], "additionalProperties": unknown}
    required = schema.get("required")
    declared = [name for name in required if str(name) in properties] if isinstance(required, list) else []
    return {"type": "object", "properties": properties, "required": declared}
