"""Convert argument values from a model's notation to JSON, character by character.

Valid JSON is copied unchanged, so a number keeps its digits. Unambiguous mistakes are repaired: a newline in a string,
Python's literals and quotes, and a trailing comma.

The input is still streaming in, so functions that return `ParseStep` are generators that yield until the `Cursor` has
enough text. They pass their output to a `Sink` callback as soon as it is known.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from dsdpmodels.files._json_pointer import resolve
from reference_nodes.text.parsing.cursor import SPACE, Cursor, ParseStep, Sink
from reference_nodes.text.parsing.formats import JSON, PYTHON, Notation

Ends = Callable[[], ParseStep[bool]]
"""Returns whether the text after the cursor can follow an argument, without moving the cursor."""
RawValue = Callable[[Sink], ParseStep[bool]]
"""Consumes text without escapes, and its closing delimiter. Returns False if the delimiter never arrives."""

TYPES = {dict: "object", list: "array", str: "string", bool: "boolean", int: "integer", float: "number"}
ALL_TYPES = frozenset((*TYPES.values(), "null"))
VALUE_STARTS = {
    "object": r"\{", "array": r"\[", "boolean": "true|false|True|False", "null": "null|None", "integer": r"-?[0-9]",
    "number": r"-?[0-9]",
}  # fmt: skip
"""Patterns for the start of a value of each non-string type."""
PYTHON_LITERALS = {"True": "true", "False": "false", "None": "null"}
OPENS, CLOSES = {"{": "{", "[": "[", "(": "["}, {"}": "}", "]": "]", ")": "]"}
WORD = re.compile(r"""[^\n,:{}\[\]()<"']*""")
PLAIN = {quote: re.compile(rf"[^{quote}\\]*") for quote in "\"'"}
ESCAPE = re.compile(r"""["\\/bfnrt']|u[0-9a-fA-F]{4}|x[0-9a-fA-F]{2}""")


def type_of(value: object) -> str:
    """Return a value's JSON Schema type name."""
    return TYPES.get(type(value), "null")


def types_of(schema: Any, name: str) -> frozenset[str]:
    """Return the allowed types of a tool's argument ``name``; all types if the schema does not say."""
    found = set[str]()
    objects = _options(schema, schema)
    for option in (each for whole in objects for each in _options(_property(whole, name), schema)):
        named = option.get("type")
        values = [option["const"]] if "const" in option else option.get("enum")
        if isinstance(values, list):
            found.update(map(type_of, values))
        else:
            found.update(str(each) for each in (named if isinstance(named, list) else [named]))
    return (ALL_TYPES & (found | {"integer"} if "number" in found else found)) or ALL_TYPES


def property_names(schema: Any) -> tuple[set[str], set[str]]:
    """Return the arguments that a tool declares, and those that it always requires."""
    tables = (option.get("properties") for option in _options(schema, schema))
    declared = {name for table in tables if isinstance(table, Mapping) for name in table}
    required = schema.get("required") if isinstance(schema, Mapping) else None
    return declared, set(map(str, required)) if isinstance(required, list) else set()


def _property(schema: Mapping[str, Any], name: str) -> Any:
    named = schema.get("properties")
    return named[name] if isinstance(named, Mapping) and name in named else schema.get("additionalProperties")


def _options(schema: Any, whole: Any) -> list[Mapping[str, Any]]:
    """Return a schema and all schemas that it refers to or combines, each once."""
    found: dict[int, Mapping[str, Any]] = {}
    left = [schema]
    while left:
        if isinstance(part := left.pop(), Mapping) and id(part) not in found:
            found[id(part)] = part
            left.append(resolve(part.get("$ref"), whole))
            for keyword in ("anyOf", "oneOf", "allOf"):
                left += part[keyword] if isinstance(part.get(keyword), list) else ()
    return list(found.values())


def copy_value(cursor: Cursor, out: Sink, notation: Notation = JSON, ends: Ends | None = None) -> ParseStep[bool]:
    """Consume one value and write it to ``out`` as JSON. Return False if it is incomplete.

    :param ends: detects the end of a string in Python notation, where templates do not escape inner quotes.
    """
    quotes = ('"', "'", notation.quote) if notation.gemma_style else ('"', "'")
    depth, held = 0, ""

    def closes() -> ParseStep[bool]:
        if ends is not None and not depth:
            return (yield from ends())
        at = cursor.at
        yield from cursor.run(SPACE)
        follows, cursor.at = (yield from cursor.peek()), at
        return follows in ",:}])"

    yield from cursor.run(SPACE)
    while letter := (yield from cursor.peek()):
        if letter in CLOSES or letter in ",:":
            if not depth:
                return False
            cursor.at += 1
            if letter == ",":
                held += letter + (yield from cursor.run(SPACE))
                continue
            depth -= letter in CLOSES
            out(held.removeprefix(",") + CLOSES.get(letter, letter))
        elif letter in OPENS:
            cursor.at, depth = cursor.at + 1, depth + 1
            out(held + OPENS[letter])
        elif quote := (yield from _first(cursor, quotes)):
            out(held + '"')
            if not (yield from _string(cursor, out, quote, closes if notation == PYTHON else None)):
                return False
        elif word := (yield from cursor.run(WORD)):
            bare, is_key = word.rstrip(), depth and (yield from cursor.peek()) == ":"
            out(held + (quoted(bare) if is_key else PYTHON_LITERALS.get(bare, bare)) + word[len(bare) :])
        else:
            return False
        if not depth:
            return True
        held = yield from cursor.run(SPACE)
    return False


def _first(cursor: Cursor, words: tuple[str, ...]) -> ParseStep[str]:
    for word in words:
        if (yield from cursor.take(word)):
            return word
    return ""


def quoted(text: str) -> str:
    """Return a string literal that is valid in both JSON and Lark."""
    return json.dumps(text, ensure_ascii=False)


def _escaping(out: Sink) -> Sink:
    return lambda text: out(quoted(text)[1:-1])


def _string(cursor: Cursor, out: Sink, quote: str, closes: Ends | None) -> ParseStep[bool]:
    """Copy the rest of a string whose opening quote has been consumed."""
    letters = _escaping(out)
    if quote not in PLAIN:
        return (yield from _raw_string(out, partial(cursor.through, quote)))
    while True:
        yield from cursor.run(PLAIN[quote], letters)
        if (yield from cursor.take(quote)):
            if closes is None or (yield from closes()):
                out('"')
                return True
            letters(quote)
        elif (yield from cursor.take("\\")):
            count = {"u": 5, "x": 3}.get((yield from cursor.peek()), 1)
            found = ESCAPE.match((yield from cursor.peek(count)))
            escape = found[0] if found else ""
            cursor.at += len(escape)
            out({"": "\\\\", "'": "'", "x": f"\\u00{escape[1:]}"}.get(escape[:1], f"\\{escape}"))
        else:
            return False


def _raw_string(out: Sink, raw: RawValue) -> ParseStep[bool]:
    """Copy the rest of a string that has no escapes."""
    if closed := (yield from raw(_escaping(out))):
        out('"')
    return closed


def copy_unquoted(cursor: Cursor, out: Sink, types: frozenset[str], raw: RawValue) -> ParseStep[bool]:
    """Consume a value and its end tag; return False if incomplete. Only ``types`` tells ``2`` from ``"2"``."""
    begin = cursor.at
    yield from cursor.run(SPACE)
    head = yield from cursor.peek(len("false"))
    cursor.at = begin
    seems = {name for name in types & VALUE_STARTS.keys() if re.match(VALUE_STARTS[name], head)}
    if "string" in types and not seems:
        out('"')
        return (yield from _raw_string(out, raw))
    pieces: list[str] = []
    if "string" not in types and seems & {"object", "array"}:
        return (yield from copy_value(cursor, out)) and (yield from raw(pieces.append)) and not "".join(pieces).strip()
    if not (yield from raw(pieces.append)):
        return False
    out(_typed("".join(pieces), types))
    return True


def _typed(text: str, types: frozenset[str]) -> str:
    """Return text as JSON of one of the types, or else as a string, so the client can report the error to the model."""
    cursor, pieces = Cursor(text.strip(), over=True), list[str]()
    next(copy_value(cursor, pieces.append), None)
    written = "".join(pieces)
    try:
        found = type_of(json.loads(written, parse_constant=_refuse))
    except (ValueError, RecursionError):
        return quoted(text)
    fits = cursor.at == len(cursor.text) and (found in types or "string" not in types)
    return written if fits else quoted(text)


def _refuse(word: str) -> None:
    raise ValueError(f"{word} is not valid JSON")
