"""Parse structured output constraints under their OpenAI, vLLM, llama.cpp, SGLang and TGI field names. No I/O.

The result is an ``OutputGrammar``: a grammar for constrained decoding, with the name of the field that it came from.
"""

from __future__ import annotations

import json
from dataclasses import replace

from dsdproto.registry import MAX_GRAMMAR, GrammarKind
from reference_nodes.http.base.errors import invalid
from reference_nodes.http.parsers.fields import Fields, checked, replace_surrogates
from reference_nodes.http.parsers.tracking import unwrap
from reference_nodes.http.parsers.unsupported import reject_unless_neutral
from reference_nodes.text.grammar.gbnf import GbnfError
from reference_nodes.text.grammar.lark import as_lark
from reference_nodes.text.grammar.structured_output import OutputGrammar, choice_grammar, json_grammar, regex_grammar

FORMATS = ("text", "json_object", "json_schema", "regex", "grammar")
TEXTS = {"regex": "regex", "guided_regex": "regex", "grammar": "grammar", "grammar_string": "grammar",
         "ebnf": "grammar", "guided_grammar": "grammar"}  # fmt: skip
"""Fields that hold a constraint as text, and its syntax."""
CONSTRAINT_FIELDS = ("response_format", "structured_outputs", "json_schema", "guided_json", "guided_choice", *TEXTS)
"""All request fields that can constrain the output."""
STYLE = {
    "disable_any_whitespace": (False, True), "disable_additional_properties": (False, True),
    "disable_fallback": (False, True), "whitespace_pattern": (),
}  # fmt: skip
"""vLLM's JSON options, with the values that hold anyway: spacing is fixed, and no undeclared property is generated."""


def read_output_grammar(fields: Fields) -> OutputGrammar | None:
    """Consume all structured output fields and return the constraint; at most one may be set. Raises ApiError."""
    found = [_format(fields), _structured(fields)]
    for name in ("json_schema", "guided_json"):
        found.append(_schema(fields.raw(name), fields.name(name)))
    found.append(_choice(fields.raw("guided_choice"), "guided_choice"))
    found += [_text(fields.raw(name), name, kind) for name, kind in TEXTS.items()]
    constraints = [grammar for grammar in found if grammar is not None]
    for other in constraints[1:]:
        if replace(other, param=constraints[0].param) != constraints[0]:
            raise invalid(other.param, f"and `{constraints[0].param}` both constrain the output; omit one of them.")
    return constraints[0] if constraints else None


def _format(fields: Fields) -> OutputGrammar | None:
    if not fields.has("response_format"):
        return None
    options = Fields(fields.raw("response_format"), "response_format")
    kind = options.choose("type", FORMATS, "text")
    if kind == "text":
        return None
    if kind == "json_object":
        given = next((name for name in ("schema", "value") if options.has(name)), "")
        return _schema(options.raw(given), options.name(given)) or json_grammar({"type": "object"}, "response_format")
    if kind != "json_schema":
        name = next((name for name in (kind, "value", "pattern") if options.has(name)), kind)
        return _text(options.need(name, str), options.name(name), kind)
    schema_fields = Fields(options.need("json_schema", dict), options.name("json_schema"))
    strict = schema_fields.take("strict", bool)
    schema_fields.discard("name")
    schema = unwrap(schema_fields.need("schema", dict))
    return json_grammar(schema, schema_fields.name("schema"), lenient=strict is False)


def _structured(fields: Fields) -> OutputGrammar | None:
    """Parse vLLM's ``structured_outputs`` field."""
    if not fields.has("structured_outputs"):
        return None
    options = Fields(fields.raw("structured_outputs"), "structured_outputs")
    reject_unless_neutral(options, STYLE)
    found = [
        json_grammar({"type": "object"}, options.name("json_object")) if options.take("json_object", bool) else None,
        _schema(options.raw("json"), options.name("json")),
        _choice(options.raw("choice"), options.name("choice")),
        *(_text(options.raw(name), options.name(name), name) for name in ("regex", "grammar")),
    ]
    options.end()
    constraints = [grammar for grammar in found if grammar is not None]
    if len(constraints) > 1:
        raise invalid("structured_outputs", "may contain only one constraint.")
    return constraints[0] if constraints else None


def _schema(value: object, name: str) -> OutputGrammar | None:
    """Parse a JSON schema, given as a value or as JSON text."""
    value = unwrap(value)
    if isinstance(value, str):
        try:
            value = replace_surrogates(json.loads(value)) if value else None
        except (ValueError, RecursionError) as error:
            raise invalid(name, f"is not valid JSON: {error}.") from error
    return (
        None if value is None else json_grammar(value if isinstance(value, bool) else checked(value, dict, name), name)
    )


def _choice(value: object, name: str) -> OutputGrammar | None:
    choices = [checked(word, str, name) for word in checked(value, list, name)] if value else []
    return choice_grammar(choices, name) if choices else None


def _text(value: object, name: str, kind: str) -> OutputGrammar | None:
    text = checked(value, str, name) if value is not None else ""
    if not text:
        return None
    if len(text) > MAX_GRAMMAR:
        raise invalid(name, f"has {len(text)} characters; at most {MAX_GRAMMAR} are allowed.")
    try:
        return regex_grammar(text, name) if kind == "regex" else OutputGrammar(GrammarKind.LARK, as_lark(text), name)
    except GbnfError as error:
        raise invalid(name, f"cannot be parsed as GBNF: {error}.") from error
