"""Test-compile a grammar under a time limit, and identify what makes a JSON schema too expensive.

llguidance's limits count parser steps, but not preprocessing: intersecting twenty constraints, or one large
`multipleOf`, can take minutes.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any

from dsdproto.registry import GrammarKind
from dsdproto.sampling.grammar import GrammarMatcher

from ._workers import BYTE_VOCAB_SIZE, OverBudget, Workers

TRIAL_SECONDS = 0.8
"""CPU seconds allowed for compiling a grammar for the byte vocabulary and computing its first mask."""
INLINE = "%json"
"""Starts an inline JSON schema in a Lark grammar."""
INTERSECTING_KEYWORDS = ("const", "enum", "allOf", "anyOf", "oneOf", "$ref")
"""Keywords whose schemas are intersected with their sibling keywords."""
COSTLY_SIBLINGS = (
    "properties", "required", "additionalProperties", "minProperties", "maxProperties", "items", "prefixItems",
    "minItems", "maxItems", "pattern", "format", "minLength", "maxLength", "minimum", "maximum", "exclusiveMinimum",
    "exclusiveMaximum",
)  # fmt: skip
"""Sibling keywords that make such an intersection expensive."""
COSTLY_KEYWORDS = ("multipleOf", "patternProperties")
"""Keywords that are blamed wherever they occur."""
ENTRY_THRESHOLDS = {"properties": 200, "oneOf": 50, "type": 7}
"""Entry counts above which compile time grows faster than the schema."""
PATTERN_THRESHOLD = 100
"""Number of strings with a `pattern` or `format` above which they are blamed. Each takes a millisecond."""


def trial_compile(kind: int, text: str) -> None:
    """Test-compile a grammar in a worker process, for a vocabulary of single bytes.

    Raises GrammarError for an invalid grammar, and OverBudget for one that takes too much time or memory.
    """
    open_matcher(_workers(), kind, text.encode(), (BYTE_VOCAB_SIZE - 1,))


def open_matcher(workers: Workers, kind: int, grammar: bytes, stop_tokens: Sequence[int]) -> GrammarMatcher:
    """Call :meth:`Workers.open`, adding the likely cause to the error if a schema is too expensive."""
    try:
        return workers.open(kind, grammar, stop_tokens)
    except OverBudget as error:
        text = grammar.decode(errors="replace")
        if reason := next((found for schema in _schemas(kind, text) if (found := why_expensive(schema))), ""):
            raise OverBudget(f"{error}, because of {reason}") from None
        raise


@cache
def _workers() -> Workers:
    return Workers(None, BYTE_VOCAB_SIZE, TRIAL_SECONDS)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_workers.cache_clear)  # Two processes cannot share a worker.


def writes_json(kind: int, grammar: bytes) -> bool:
    """Return whether the grammar is or contains a JSON schema."""
    return kind == GrammarKind.JSON_SCHEMA or (kind == GrammarKind.LARK and INLINE.encode() in grammar)


def _schemas(kind: int, text: str) -> Iterator[Any]:
    """Yield the JSON schemas in a grammar."""
    parts = [text] if kind == GrammarKind.JSON_SCHEMA else text.split(INLINE)[1:] if kind == GrammarKind.LARK else []
    for part in parts:
        with contextlib.suppress(ValueError, RecursionError):  # llguidance reports syntax errors
            yield json.JSONDecoder().raw_decode(part.lstrip())[0]


def has_intersection(schema: Any) -> bool:
    """Return whether a value may have to match several parts of a schema at once."""
    return any(_intersection(node) for node in _objects(schema))


def _objects(schema: Any) -> Iterator[Mapping[str, Any]]:
    """Yield all objects in a JSON value, recursively."""
    stack = [schema]
    while stack:
        node = stack.pop()
        if isinstance(node, Mapping):
            yield node
            stack += node.values()
        elif isinstance(node, list):
            stack += node


def why_expensive(schema: Any) -> str:
    """Return a short description of what makes a schema expensive, or an empty string."""
    patterns = 0
    for node in _objects(schema):
        patterns += "pattern" in node or "format" in node
        if reason := _reason(node):
            return reason
    return f"{patterns} strings with a `pattern` or `format`" if patterns > PATTERN_THRESHOLD else ""


def _reason(node: Mapping[str, Any]) -> str:
    for keyword in COSTLY_KEYWORDS:
        if keyword in node:
            return f"`{keyword}`"
    for keyword, threshold in ENTRY_THRESHOLDS.items():
        if isinstance(node.get(keyword), Mapping | list) and len(node[keyword]) > threshold:
            return f"{len(node[keyword])} entries of `{keyword}`"
    return _intersection(node)


def _intersection(node: Mapping[str, Any]) -> str:
    applied = [keyword for keyword in INTERSECTING_KEYWORDS if keyword in node]
    parts = node.get("allOf")
    if isinstance(parts, list) and len(parts) > 1:
        return "`allOf`"
    siblings = [keyword for keyword in COSTLY_SIBLINGS if keyword in node]
    return f"`{applied[0]}` beside `{[*applied[1:], *siblings][0]}`" if applied and applied[1:] + siblings else ""
