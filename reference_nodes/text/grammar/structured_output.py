"""Grammars for structured output: a JSON schema, a regex, or a choice of strings.

JSON is spaced as by ``json.dumps``, so most of its syntax is forced and a model cannot loop on whitespace.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Any

from dsdpmodels.grammar import has_intersection
from dsdproto.registry import MAX_GRAMMAR, GrammarKind
from reference_nodes.errors import UsageError
from reference_nodes.request_error import RequestError
from reference_nodes.text.parsing import THINK, Dialect, quoted, regex, thought_grammar
from reference_nodes.text.schema.keywords import INNER, LISTED, NAMED
from reference_nodes.text.schema.nesting import deeper_than
from reference_nodes.text.schema.references import hoist_references
from reference_nodes.text.schema.strict import make_enforceable

ESCAPES, CONTROL = r"nrbtf\"", re.compile(r"\\u00[01]|\x7f")
"""Characters allowed after a backslash, unless the schema itself needs more. Otherwise a key could be written as
`\\u0061`, and bypass the schema of the property `a`."""
SPACING = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
STRICT = "x-strict"
"""Top-level schema keyword. ``false`` acts like ``strict: false``, for APIs that have no such field."""
MAX_BYTES, MAX_DEPTH = 4 * MAX_GRAMMAR, 100
"""Maximum size in bytes and nesting depth of a schema, including its annotations."""
ANNOTATIONS = frozenset((
    "title", "description", "examples", "default", "$comment", "deprecated", "readOnly", "writeOnly", "x-guidance",
    "components", STRICT,
))  # fmt: skip
"""Annotation keywords, which do not constrain the output, although a prompt may still mention them."""
EXTRA_PROPERTY_KEYWORDS = ("additionalProperties", "patternProperties", "unevaluatedProperties", "minProperties")
"""Keywords that concern undeclared properties."""
LITERAL = re.compile(r'"(?:\\.|[^"\\])*+"?|//[^\n]*|/(?:\\.|[^/\\\n])*+/?|#[^\n]*|(?<![\w-])start(?![\w-])')
"""Matches strings, regexes, comments and the name ``start`` in a Lark grammar. Unterminated literals match too, or the
search would restart at each of their quotes."""
THINK_DIALECT = Dialect(THINK)


@dataclass(frozen=True, slots=True)
class OutputGrammar:
    """A grammar that constrains a response."""

    kind: GrammarKind
    text: str
    param: str
    """The request field that the grammar came from, for error messages."""
    unenforced: frozenset[str] = frozenset()
    """Keywords of a lenient schema that the grammar does not enforce."""


def json_grammar(schema: Mapping[str, Any] | bool, param: str, lenient: bool = False) -> OutputGrammar:
    """Return the grammar for JSON that matches a schema.

    :param lenient: ignore keywords that the grammar engine does not support, instead of rejecting them by name.
    """
    unenforced: set[str] = set()
    text = schema_text(schema, param, lenient, unenforced)
    return OutputGrammar(GrammarKind.JSON_SCHEMA, text, param, frozenset(unenforced))


def schema_of(given: Any) -> Mapping[str, Any]:
    """Return a pydantic model's schema, or a schema unchanged. Raises :class:`UsageError` for anything else."""
    describe = getattr(given, "model_json_schema", None)
    schema = describe() if callable(describe) else given
    if not isinstance(schema, Mapping):
        raise UsageError(f"a schema must be a mapping or a pydantic model class, not {type(given).__name__}")
    return schema


def schema_text(
    schema: Mapping[str, Any] | bool, param: str, lenient: bool = False, unenforced: set[str] | None = None
) -> str:
    """Prepare a schema for the grammar engine. Raises :class:`RequestError` if it cannot be enforced exactly.

    :param unenforced: receives the keywords that a lenient schema loses.
    """
    if isinstance(schema, bool):
        return json.dumps(schema)
    lenient = lenient or schema.get(STRICT) is False
    given = _checked_copy(dict(schema), param)
    prepared = _strip_annotations(given, not has_intersection(given))
    if fault := make_enforceable(prepared, given, lenient, unenforced):
        raise _rejected(param, fault)
    guidance = {**SPACING, "coerce_one_of": True, **({"lenient": True} if lenient else {})}
    if not CONTROL.search(json.dumps(prepared, ensure_ascii=False)):
        guidance["json_allowed_escapes"] = ESCAPES
    return json.dumps({**prepared, "x-guidance": guidance}, ensure_ascii=False)


def _checked_copy(schema: Mapping[str, Any], param: str) -> dict[str, Any]:
    """Check a schema's size and depth, and return a copy with normalized references. Raises :class:`RequestError`."""
    if deeper_than(schema, MAX_DEPTH):
        raise _rejected(param, f"the schema is nested more than {MAX_DEPTH} levels deep; put parts of it into `$defs`")
    try:
        size = len(json.dumps(schema, ensure_ascii=False).encode())
    except UnicodeEncodeError as error:
        raise _rejected(param, f"the schema contains a lone surrogate, {error.object[error.start]!a}") from error
    if size > MAX_BYTES or (found := hoist_references(schema, MAX_BYTES)) is None:
        raise _rejected(param, f"the schema has more than {MAX_BYTES} bytes")
    return found


def _rejected(param: str, fault: str) -> RequestError:
    return RequestError(f"`{param}` was rejected: {fault}.", param=param, code="invalid_value")


def _strip_annotations(schema: Any, close: bool) -> Any:
    """Strip annotations. With ``close``, objects allow only declared properties, so a model cannot invent others."""
    if not isinstance(schema, Mapping):
        return schema
    found: dict[str, Any] = {}
    for keyword, value in schema.items():
        if keyword == "uniqueItems" and value is False:
            continue  # Schema generators emit this, but it constrains nothing.
        if keyword.startswith(("min", "max")) and isinstance(value, float) and value.is_integer():
            value = int(value)  # The engine rejects 2.0, which equals 2 in JSON.
        if keyword in NAMED and isinstance(value, Mapping):
            found[keyword] = {name: _strip_annotations(inner, close) for name, inner in value.items()}
        elif keyword in LISTED and isinstance(value, list):
            found[keyword] = [_strip_annotations(inner, close) for inner in value]
        elif keyword not in ANNOTATIONS:
            found[keyword] = _strip_annotations(value, close) if keyword in INNER else value
    named = schema.get("properties")
    if close and isinstance(named, Mapping) and not any(keyword in schema for keyword in EXTRA_PROPERTY_KEYWORDS):
        needed = schema.get("required", [])
        if isinstance(needed, list) and set(map(str, needed)) <= named.keys():
            found["additionalProperties"] = False
    return found


def regex_grammar(pattern: str, param: str) -> OutputGrammar:
    return OutputGrammar(GrammarKind.REGEX, pattern, param)


def choice_grammar(words: Sequence[str], param: str) -> OutputGrammar:
    # A single lexeme, because the engine's parser accepts at most 2,000 alternatives.
    return OutputGrammar(GrammarKind.LARK, f"start: CHOICE\nCHOICE: {' | '.join(map(quoted, words))}\n", param)


def with_reasoning_prefix(
    shape: OutputGrammar, begun: bool, dialect: Dialect = THINK_DIALECT, words: bool = True, may_reason: bool = True
) -> OutputGrammar:
    """Return a grammar that allows a reasoning block before ``shape``.

    :param begun: the prompt ends with the tag that opens the reasoning block; otherwise the block is optional.
    :param words: False for a tool-call grammar, which already has all the delimiters that it needs.
    :param may_reason: False rules out the optional block, which leaves only the format's message headers.
    """
    if not (begun or may_reason or (dialect.thought and dialect.thought.opener)):
        return shape
    if words and shape.kind != GrammarKind.JSON_SCHEMA:  # Its own text could start with the same tag.
        dialect = replace(dialect, answer_tags=None)
    prefix = "dsdp_"
    if prefix in shape.text.lower():  # The added rules' names must not clash with the grammar's own.
        prefix += f"{sha256(shape.text.encode()).hexdigest()[:16]}_"
    if shape.kind == GrammarKind.LARK:
        answer = LITERAL.sub(lambda found: f"{prefix}answer" if found[0] == "start" else found[0], shape.text)
    elif shape.kind == GrammarKind.JSON_SCHEMA:
        answer = f"{prefix}answer: %json {shape.text}\n"
    else:
        answer = f"{prefix}answer: {regex(shape.text)}\n"
    start = thought_grammar(dialect, begun, f"{prefix}answer", prefix, words, may_reason)
    return replace(shape, kind=GrammarKind.LARK, text=start + answer)
