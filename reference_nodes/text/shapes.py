"""What an answer has to look like: JSON of a schema, a pattern, one of some words. Each is the text of a grammar.

JSON is written as ``json.dumps`` does it: so most of it is forced, and no model gets lost in white space.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Any

from dsdpmodels.grammar import lays_over
from dsdproto.registry import MAX_GRAMMAR, GrammarKind
from reference_nodes.errors import UsageError
from reference_nodes.text._nesting import deeper_than
from reference_nodes.text._references import gathered
from reference_nodes.text.errors import RequestError
from reference_nodes.text.exact import made_exact
from reference_nodes.text.keywords import INNER, LISTED, NAMED
from reference_nodes.text.parsing import THINK, Dialect, regex, thought_grammar
from reference_nodes.text.parsing import quoted as quoted

ESCAPES, CONTROL = r"nrbtf\"", re.compile(r"\\u00[01]|\x7f")
"""What may follow a backslash, unless the schema itself needs more. Else a property could be written as `\\u0061`, and
would not have to fit what the schema says of `a`."""
SPACING = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
STRICT = "x-strict"
"""``false`` at the top of a schema says what ``strict: false`` does, for doors that have no such field."""
MOST_BYTES, DEEPEST = 4 * MAX_GRAMMAR, 100
"""Of a schema with all its notes."""
NOTES = frozenset((
    "title", "description", "examples", "default", "$comment", "deprecated", "readOnly", "writeOnly", "x-guidance",
    "components", STRICT,
))  # fmt: skip
"""Keywords that demand nothing. What a prompt says about them is another matter."""
OPENING = ("additionalProperties", "patternProperties", "unevaluatedProperties", "minProperties")
"""Keywords that say something of properties without a name."""
LITERAL = re.compile(r'"(?:\\.|[^"\\])*+"?|//[^\n]*|/(?:\\.|[^/\\\n])*+/?|#[^\n]*|(?<![\w-])start(?![\w-])')
"""In a Lark grammar: what may hold any letters, and the name of its first rule. What is not closed matches too, or the
search would begin anew at each of its quotes."""
THINKER = Dialect(THINK)


@dataclass(frozen=True, slots=True)
class Shape:
    """A grammar that somebody asked for."""

    kind: GrammarKind
    text: str
    param: str
    """the request's field that it comes from"""


def json_shape(schema: Mapping[str, Any] | bool, param: str, lenient: bool = False) -> Shape:
    """Of JSON that fits a schema.

    :param lenient: keywords that the engine does not know are left out of account; else it refuses them by name.
    """
    return Shape(GrammarKind.JSON_SCHEMA, schema_text(schema, param, lenient), param)


def schema_of(given: Any) -> Mapping[str, Any]:
    """The schema of a class of pydantic, or a schema as it is. Raises :class:`UsageError` for anything else."""
    describe = getattr(given, "model_json_schema", None)
    schema = describe() if callable(describe) else given
    if not isinstance(schema, Mapping):
        raise UsageError(f"a schema is an object or a class of pydantic, not {type(given).__name__}")
    return schema


def schema_text(schema: Mapping[str, Any] | bool, param: str, lenient: bool = False) -> str:
    """A schema as the engine gets it. Raises :class:`RequestError` for one that it would keep only nearly."""
    if isinstance(schema, bool):
        return json.dumps(schema)
    lenient = lenient or schema.get(STRICT) is False
    given = _measured(dict(schema), param)
    asked = _plain(given, not lays_over(given))
    if fault := made_exact(asked, given, lenient):
        raise _not_taken(param, fault)
    guidance = {**SPACING, "coerce_one_of": True, **({"lenient": True} if lenient else {})}
    if not CONTROL.search(json.dumps(asked, ensure_ascii=False)):
        guidance["json_allowed_escapes"] = ESCAPES
    return json.dumps({**asked, "x-guidance": guidance}, ensure_ascii=False)


def _measured(schema: Mapping[str, Any], param: str) -> dict[str, Any]:
    """A copy with its references gathered, of a schema that is within the limits. Raises :class:`RequestError`."""
    if deeper_than(schema, DEEPEST):
        raise _not_taken(param, f"it is nested more than {DEEPEST} levels deep; put parts of it into `$defs`")
    try:
        size = len(json.dumps(schema, ensure_ascii=False).encode())
    except UnicodeEncodeError as error:
        raise _not_taken(param, f"it holds half a character, {error.object[error.start]!a}") from error
    if size > MOST_BYTES or (found := gathered(schema, MOST_BYTES)) is None:
        raise _not_taken(param, f"it has more than {MOST_BYTES} bytes")
    return found


def _not_taken(param: str, fault: str) -> RequestError:
    return RequestError(f"`{param}` is not taken: {fault}.", param=param, code="invalid_value")


def _plain(schema: Any, close: bool) -> Any:
    """Without notes. ``close``: objects have the properties that are named, and no others that a model may think of."""
    if not isinstance(schema, Mapping):
        return schema
    found: dict[str, Any] = {}
    for keyword, value in schema.items():
        if keyword == "uniqueItems" and value is False:
            continue  # generators of schemas write what demands nothing
        if keyword.startswith(("min", "max")) and isinstance(value, float) and value.is_integer():
            value = int(value)  # the engine wants no 2.0, which is the same in JSON
        if keyword in NAMED and isinstance(value, Mapping):
            found[keyword] = {name: _plain(inner, close) for name, inner in value.items()}
        elif keyword in LISTED and isinstance(value, list):
            found[keyword] = [_plain(inner, close) for inner in value]
        elif keyword not in NOTES:
            found[keyword] = _plain(value, close) if keyword in INNER else value
    named = schema.get("properties")
    if close and isinstance(named, Mapping) and not any(keyword in schema for keyword in OPENING):
        needed = schema.get("required", [])
        if isinstance(needed, list) and set(map(str, needed)) <= named.keys():
            found["additionalProperties"] = False
    return found


def regex_shape(pattern: str, param: str) -> Shape:
    return Shape(GrammarKind.REGEX, pattern, param)


def choice_shape(words: Sequence[str], param: str) -> Shape:
    # As one lexeme: the engine's parser takes no more than 2,000 alternatives.
    return Shape(GrammarKind.LARK, f"start: CHOICE\nCHOICE: {' | '.join(map(quoted, words))}\n", param)


def behind_thought(shape: Shape, begun: bool, dialect: Dialect = THINKER, words: bool = True) -> Shape:
    """The same for a model that thinks first.

    :param begun: the prompt ends with the mark that begins a thought; else the model may leave it out.
    :param words: False for a shape of calls, which has all the marks that it needs.
    """
    own = "dsdp_"
    if own in shape.text.lower():  # The names of the rules that are added must be none of the grammar's own.
        own += f"{sha256(shape.text.encode()).hexdigest()[:16]}_"
    if shape.kind == GrammarKind.LARK:
        answer = LITERAL.sub(lambda found: f"{own}answer" if found[0] == "start" else found[0], shape.text)
    elif shape.kind == GrammarKind.JSON_SCHEMA:
        answer = f"{own}answer: %json {shape.text}\n"
    else:
        answer = f"{own}answer: {regex(shape.text)}\n"
    return replace(
        shape, kind=GrammarKind.LARK, text=thought_grammar(dialect, begun, f"{own}answer", own, words) + answer
    )
