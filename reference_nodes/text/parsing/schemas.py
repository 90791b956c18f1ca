"""Compile the JSON schema of a tool's arguments to Lark rules, in the notation of a tool-call format.

The grammar engine applies schemas only to JSON, so it handles whatever a format writes as JSON. The rest is done here.

A `CallFormat` describes a model family's tool-call format. Its ``notation`` is the syntax of values (JSON, Python,
Gemma's or unquoted). Its ``pair``, if set, holds the delimiters before a key, between key and value, and after a value.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from dsdpmodels.files._json_pointer import resolve
from reference_nodes.request_error import RequestError
from reference_nodes.text.parsing.formats import PYTHON, CallFormat
from reference_nodes.text.parsing.rules import ANY, Rules, either, regex
from reference_nodes.text.parsing.values import PYTHON_LITERALS, VALUE_STARTS, quoted, type_of
from reference_nodes.text.schema.formats import NON_JSON_FORMATS
from reference_nodes.text.schema.keywords import schemas_in
from reference_nodes.text.schema.patterns import Unenforceable, to_full_match

Schema = dict[str, Any]
TYPES = ("string", "number", "boolean", "null", "array", "object")
SHARED = ("$defs", "definitions", "x-guidance")
UNSUPPORTED_KEYWORDS = frozenset((
    "not", "if", "contains", "uniqueItems", "additionalItems", "unevaluatedItems", "unevaluatedProperties",
    "minProperties", "maxProperties", "patternProperties", "propertyNames", "dependentRequired", "dependentSchemas",
    "dependencies",
))  # fmt: skip
INTERDEPENDENT = ({"properties", "additionalProperties"}, {"items", "prefixItems"})
"""Groups of keywords whose meanings depend on each other."""
MAX_STEPS = 20_000
"""Maximum number of schemas to examine for one tool. References within `anyOf` can double it at each level."""
INTEGER = r"-?(0|[1-9][0-9]*)"
NUMBERS = {"integer": INTEGER, "number": rf"{INTEGER}(\.[0-9]+)?([eE][+-]?[0-9]+)?"}
KEY = r"/[A-Za-z_][A-Za-z0-9_]*/"
"""The key of a property that the schema does not declare."""
PYTHON_CHAR = r"""([^'\\]|\\[\\'"nrt])"""


class Arguments:
    """Compiles one tool's arguments. ``schema`` is prepared for the engine; ``param`` is its name in errors."""

    def __init__(self, rules: Rules, form: CallFormat, schema: str, param: str) -> None:
        self._rules, self._format, self._notation, self._param = rules, form, form.notation, param
        self._text = schema
        self._root = json.loads(schema)
        self._lenient = isinstance(self._root, dict) and bool(self._root["x-guidance"].get("lenient"))
        self._named: dict[str, str] = {}
        self._steps = 0

    def grammar(self) -> str:
        """Add the rules, and return the Lark expression for the arguments. Raises :class:`RequestError`."""
        if self._notation.sorts:
            for place, part in schemas_in(self._root):
                if "properties" in part and (place == "#" or self._notation.gemma_style):
                    part["properties"] = dict(sorted(part["properties"].items(), key=lambda item: item[0].lower()))
        if self._format.pair is None and not self._notation.gemma_style:
            return self._json(self._root, whole=True)
        try:
            objects = [option for option in self._options(self._root) if option["type"] == "object"]
            if not objects or any("enum" in option for option in objects):
                raise Unenforceable("an unsupported schema for tool arguments (not an object with properties)")
            return either(self._object(option, top=True) for option in objects)
        except (Unenforceable, RecursionError) as error:
            what = error if isinstance(error, Unenforceable) else "circular schema references"
            advice = "" if self._lenient else " Omit `strict` to ignore it."
            text = f"`{self._param}` was rejected: it has {what}, which {self._format.name} tool calls cannot enforce."
            raise RequestError(text + advice, param=self._param, code="invalid_value") from error

    def _unenforceable(self, what: str, *keywords: str) -> None:
        """Reject a schema feature that cannot be enforced. If the schema is lenient, record its keywords instead."""
        if not self._lenient:
            raise Unenforceable(what)
        self._rules.unenforced.update(keywords)

    def _json(self, schema: Any, whole: bool = False) -> str:
        if not isinstance(self._root, dict):
            return f"%json {self._text}"
        spacing = {"item_separator": self._notation.comma, "key_separator": self._notation.colon}
        shared = {"x-guidance": self._root["x-guidance"] | spacing}
        if whole or '"$ref"' not in json.dumps(schema):
            return self._rules.rule(f"%json {json.dumps(schema | shared, ensure_ascii=False)}")
        # A subschema needs the definitions, and `#` must still refer to the whole schema.
        shared |= {keyword: self._root[keyword] for keyword in SHARED[:2] if keyword in self._root}
        if '"$ref": "#"' in self._text:
            own = {keyword: value for keyword, value in self._root.items() if keyword not in SHARED}
            shared["$defs"] = shared.get("$defs", {}) | {"-": own}
        text = json.dumps(schema | shared, ensure_ascii=False).replace('"$ref": "#"', '"$ref": "#/$defs/-"')
        return self._rules.rule(f"%json {text}")

    # ---------------------------------------------------------------- flattening schemas into alternatives

    def _options(self, schema: Any) -> Iterator[Schema]:
        """Yield the alternatives of a schema, each with one `type` and no top-level references or choices."""
        self._steps += 1
        if self._steps > MAX_STEPS:
            raise Unenforceable(f"an overly complex JSON schema that expands to more than {MAX_STEPS} choices")
        if schema is False:
            return
        rest = {} if schema is True else {key: value for key, value in schema.items() if key not in SHARED}
        if "$ref" in rest:
            yield from self._options(self._merge(self._target(rest.pop("$ref")), rest))
        elif choice := next((keyword for keyword in ("anyOf", "oneOf") if keyword in rest), None):
            for option in rest.pop(choice):
                yield from self._options(self._merge(option, rest))
        elif any(not isinstance(part, dict) or part.keys() != {"pattern"} for part in rest.get("allOf", ())):
            first, *others = rest.pop("allOf")
            yield from self._options(self._merge(first, rest | ({"allOf": others} if others else {})))
        else:
            yield from self._by_type(rest)

    def _target(self, reference: Any) -> Any:
        if not isinstance(target := resolve(reference, self._root), dict | bool):
            raise Unenforceable(f"an invalid `$ref`, {reference!r}, that points to no schema")
        return target

    def _merge(self, one: Any, other: Schema) -> Any:
        """Merge two schemas into one that requires both."""
        if not isinstance(one, dict):
            return other if one is True else False
        both = other | one
        for keyword in one.keys() & other.keys() & {"required", "allOf"}:
            both[keyword] = [*one[keyword], *other[keyword]]
        differ = [key for key in one if key not in ("required", "allOf") and other.get(key, one[key]) != one[key]]
        differ += [key for group in INTERDEPENDENT if group & one.keys() for key in group & other.keys()]
        if differ:
            self._unenforceable("overlapping schemas", *differ)
        return both

    def _by_type(self, schema: Schema) -> Iterator[Schema]:
        named = schema.get("type", list(TYPES))
        types = [str(name) for name in (named if isinstance(named, list) else [named])]
        if unknown := [name for name in types if name not in (*TYPES, "integer")]:
            raise Unenforceable(f"the type {unknown[0]!r}")
        if "const" not in schema and "enum" not in schema:
            yield from (schema | {"type": name} for name in types)
            return
        if others := sorted(schema.keys() - {"type", "const" if "const" in schema else "enum"}):
            self._unenforceable(f"`{others[0]}` combined with `const` or `enum`", *others)
        values = [schema["const"]] if "const" in schema else schema["enum"]
        for name in dict.fromkeys(map(type_of, values)):
            if name in types or (name == "integer" and "number" in types):
                yield {"type": name, "enum": [value for value in values if type_of(value) == name]}

    # ---------------------------------------------------------------- objects and arrays

    def _object(self, schema: Schema, top: bool = False) -> str:
        """Return the expression for an object. ``top``: the object is the call's arguments, not a nested value."""
        self._check(schema)
        pair, rules = self._format.pair if top else None, self._rules
        needed, other = schema.get("required", []), schema.get("additionalProperties", True)
        named = schema.get("properties", {}) | {
            name: other for name in needed if name not in schema.get("properties", ())
        }
        members = [
            (self._member(name, value, pair), "" if name in needed else "?")
            for name, value in named.items()
            if value is not False or name in needed
        ]
        if other is not False:
            free = f"{KEY} & ~{either(map(quoted, named))}" if named else KEY
            members.append((self._member(None, other, pair, rules.lexeme(free)), "*"))
        comma = "" if pair and pair[0] else rules.delimiter(self._notation.comma)
        # Any member up to the first required one may come first. Every later member follows a comma.
        options, rest = list[str](), ""
        for member, count in reversed(members):
            again = f"({comma} {member}){count} {rest}"
            options = [f"{member} {again if count == '*' else rest}", *(options if count else ())]
            rest = rules.rule(again)
        inside = either(options) + ("" if needed else "?") if options else '""'
        return inside if pair else f'"{{" {inside} "}}"'

    def _member(self, name: str | None, schema: Any, pair: tuple[str, str, str] | None, free: str = "") -> str:
        rules = self._rules
        if pair is not None:
            key = free if name is None else quoted(name)
            value = self._value(schema) if self._notation.quote else self._unquoted(schema, pair[2])
            return rules.rule(f"{rules.delimiter(pair[0])} {key} {rules.delimiter(pair[1])} {value}")
        key = free if name is None else quoted(name)
        if self._notation == PYTHON:
            key = either([f'"\\"" {free} "\\""', f'"\'" {free} "\'"']) if name is None else self._literal(name)
        return rules.rule(f"{key} {rules.delimiter(self._notation.colon)} {self._value(schema)}")

    def _array(self, schema: Schema) -> str:
        self._check(schema)
        items, min_items, max_items = schema.get("items", True), schema.get("minItems", 0), schema.get("maxItems")
        heads = schema.get("prefixItems", items if isinstance(items, list) else [])[:max_items]
        items = False if isinstance(items, list) else items
        comma, fixed = self._rules.delimiter(self._notation.comma), [self._value(head) for head in heads]
        if items is False or max_items == len(fixed):
            return f'"[" {f" {comma} ".join(fixed)} "]"'
        item, count = self._value(items), len(fixed) or 1
        counts = f"{{{max(min_items - count, 0)},{'' if max_items is None else max_items - count}}}"
        inside = f" {comma} ".join(fixed or [item]) + ("" if max_items == count else f" ({comma} {item}){counts}")
        return f'"[" ({inside}){"" if min_items else "?"} "]"'

    def _check(self, schema: Schema) -> None:
        if unsupported := sorted(UNSUPPORTED_KEYWORDS & schema.keys()):
            self._unenforceable(f"`{unsupported[0]}`", *unsupported)

    # ---------------------------------------------------------------- values

    def _value(self, schema: Any) -> str:
        """Return the rule for a value, in a notation with quoted strings."""
        key = json.dumps(schema)
        if key not in self._named:
            name = self._named[key] = self._rules.name()
            options = [self._plain(option) for option in self._options(schema)]
            if not options:
                raise Unenforceable("an unsatisfiable JSON schema (no value matches it)")
            self._rules.define(name, either(options))
        return self._named[key]

    def _plain(self, schema: Schema) -> str:
        kind, quote = schema["type"], self._notation.quote
        if values := _values(schema):
            return either(map(self._literal, values))
        if kind in ("object", "array"):
            return self._object(schema) if kind == "object" else self._array(schema)
        if kind != "string":
            return self._json(schema)
        text = self._string(schema)
        if self._notation.gemma_style:
            atoms = self._rules.atoms(quote)
            return f"{' '.join(atoms)} {self._rules.closed(self._rules.without(text, quote), atoms)}"
        counted = schema.keys() <= {"type", "minLength", "maxLength"}
        letters = f"/{PYTHON_CHAR}{_lengths(schema)}/" if counted else rf"({text} & /[^'\\]*/)"
        return either([self._rules.lexeme(f'"\'" {letters} "\'"'), self._json(schema)])

    def _literal(self, value: Any) -> str:
        mark, notation = self._rules.delimiter, self._notation
        if isinstance(value, list):
            return f'"[" {f" {mark(notation.comma)} ".join(map(self._literal, value))} "]"'
        if isinstance(value, dict):
            keys = [self._literal(key) if notation == PYTHON else quoted(key) for key in value]
            members = (f"{key} {mark(notation.colon)} {self._literal(item)}" for key, item in zip(keys, value.values()))
            return f'"{{" {f" {mark(notation.comma)} ".join(members)} "}}"'
        if not isinstance(value, str):
            return either(map(quoted, _spellings(value)))
        if notation.gemma_style:
            return f"{mark(notation.quote)} {self._rules.closed(quoted(value), self._rules.atoms(notation.quote))}"
        raw = [] if {"'", "\\"} & set(value) else [f"'{value}'"]
        return either(map(quoted, (quoted(value), *raw, *([] if "\\U" in repr(value) else [repr(value)]))))

    def _string(self, schema: Schema) -> str:
        """Return a terminal for the strings that match the schema."""
        self._check(schema)
        if "enum" in schema:
            return either(map(quoted, schema["enum"]))
        patterns = [part["pattern"] for part in (schema, *schema.get("allOf", ())) if "pattern" in part]
        if "format" in schema and schema["format"] not in NON_JSON_FORMATS:
            self._unenforceable(f"the format {schema['format']!r}", "format")
        parts = [regex(NON_JSON_FORMATS[schema["format"]])] if schema.get("format") in NON_JSON_FORMATS else []
        for pattern in patterns:
            try:
                parts.append(regex(to_full_match(pattern)))
            except Unenforceable as error:
                self._unenforceable(f"a `pattern` with {error}", "pattern")
        if schema.keys() & {"minLength", "maxLength"}:
            parts.append(rf"/[\s\S]{_lengths(schema)}/")
        return f"({' & '.join(parts)})" if parts else ANY

    def _unquoted(self, schema: Any, mark: str) -> str:
        """Return the expression for a value and its closing delimiter, in a notation with unquoted strings."""
        rules, atoms = self._rules, self._rules.atoms(mark)
        if schema in (True, {}):
            return rules.closed(rules.without(ANY, mark), atoms)
        options = list(self._options(schema))
        strings = [rules.without(self._string(option), mark) for option in options if option["type"] == "string"]
        words, others = list[str](), list[Schema]()
        for option in options:
            if option["type"] in ("object", "array"):
                others.append(option)
            elif option["type"] != "string" and (values := _values(option)):
                words += [quoted(word) for value in values for word in _spellings(value)]
            elif strings and option.keys() == {"type"} and option["type"] in NUMBERS:
                words.append(regex(NUMBERS[option["type"]]))
            elif option["type"] != "string":
                others.append(option)
        if taken := sorted(
            {VALUE_STARTS[option["type"]] for option in options if option in others or _is_non_string_enum(option)}
        ):
            # The parser would read such a string as a value of another type, whose schema it may not match.
            strings = [rf"({text} & ~(/\s*({'|'.join(taken)})/ {ANY}))" for text in strings]
        found = [rules.closed(either([*strings, *words]), atoms)] if strings or words else []
        if others:
            found.append(f"{self._json(others[0] if len(others) == 1 else {'anyOf': others})} {' '.join(atoms)}")
        if not found:
            raise Unenforceable("an unsatisfiable JSON schema (no value matches it)")
        return either(found)


def _lengths(schema: Schema) -> str:
    return f"{{{schema.get('minLength', 0)},{schema.get('maxLength', '')}}}"


def _values(schema: Schema) -> list[Any]:
    """Return all values that match the schema if they can be enumerated, or else an empty list."""
    found: list[Any] = schema.get("enum", {"boolean": [True, False], "null": [None]}.get(schema["type"], []))
    return found


def _is_non_string_enum(schema: Schema) -> bool:
    return "enum" in schema and schema["type"] != "string"


def _spellings(value: Any) -> list[str]:
    """Return a value's JSON and Python spellings, since templates may write `true` or `True`."""
    word = json.dumps(value)
    return [word, *(python for python, same in PYTHON_LITERALS.items() if same == word)]
