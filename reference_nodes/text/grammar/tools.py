"""Build grammars that constrain tool calls to the format of the model's chat template. No I/O.

An `OutputGrammar` is a grammar (a JSON schema, regex or Lark text) with the request field that it came from.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from dsdproto.registry import MAX_GRAMMAR, GrammarKind
from reference_nodes.request_error import RequestError
from reference_nodes.text.grammar.structured_output import OutputGrammar, json_grammar
from reference_nodes.text.parsing import BARE, CallFormat, Dialect, bare_json, calls_grammar, hermes

ANY_OBJECT = {"type": "object"}


@dataclass(frozen=True, slots=True)
class ToolSettings:
    """A request's tool-call settings, apart from the list of tools."""

    demanded: bool = False
    """Whether the response must be a tool call."""
    only: str | None = None
    """The only tool that may be called, if any."""
    strict: frozenset[str] = frozenset()
    """Tools whose arguments always match their schemas. Other tools' arguments do only if ``demanded`` is set."""
    eager: frozenset[str] = frozenset()
    """Tools whose arguments are streamed even without a grammar, at the risk of invalid JSON."""
    restricted: bool = False
    """Whether the client has tools that it withheld from the model. It might run a call to one, so that stays text."""

    @property
    def binds(self) -> bool:
        """Whether a grammar is needed."""
        return self.demanded or bool(self.strict)


@dataclass(frozen=True, slots=True)
class JsonCallStyle:
    """How a model writes JSON tool calls. A ``Dialect`` also covers the other formats."""

    marked: bool
    """Whether calls are wrapped in ``<tool_call>`` tags. Otherwise a response is one bare call, or has none."""
    lines: bool = False
    """Whether the tags are on lines of their own."""
    arguments: str = "arguments"  # The JSON key that holds a call's arguments.

    @property
    def form(self) -> CallFormat:
        return hermes("\n" if self.lines else "", self.arguments) if self.marked else bare_json(self.arguments)


def argument_grammars(tools: Sequence[Mapping[str, Any]], wanted: ToolSettings) -> Iterator[OutputGrammar]:
    """Yield the argument grammar of each tool that may be called. Raises RequestError."""
    size = 0
    for number, tool in enumerate(tools):
        if wanted.only in (None, _name(tool)):
            lenient = _name(tool) not in wanted.strict
            grammar = json_grammar(_enforced_schema(tool, wanted), f"tools[{number}].function.parameters", lenient)
            if (size := size + len(grammar.text)) > MAX_GRAMMAR:
                text = (
                    f"`tools` was rejected: the grammar for the first {number + 1} tools exceeds {MAX_GRAMMAR} bytes."
                )
                raise RequestError(text, param="tools", code="invalid_value")
            yield grammar


def tool_call_grammar(
    tools: Sequence[Mapping[str, Any]],
    wanted: ToolSettings,
    manner: Dialect | JsonCallStyle,
    several: bool,
    answer: OutputGrammar | None,
) -> OutputGrammar:
    """Return the grammar of a response that must or may contain tool calls.

    :param several: allow any number of calls.
    :param answer: JSON grammar for a response without calls; None allows any text.

    Raises RequestError.
    """
    dialect = manner if isinstance(manner, Dialect) else Dialect(calls=manner.form)
    names = [name for name in map(_name, tools) if wanted.only in (None, name)]
    grammars = list(argument_grammars(tools, wanted))
    tool_schemas = [(name, grammar.text, grammar.param) for name, grammar in zip(names, grammars)]
    unenforced = {keyword for grammar in (*grammars, answer) if grammar for keyword in grammar.unenforced}
    if answer is not None and dialect.calls.name == BARE.name and not wanted.demanded:
        unenforced.update("$ref" for grammar in grammars if "$ref" in grammar.text)
        either = _json_or_call_grammar(answer, tool_schemas, "arguments" if dialect.calls == BARE else "parameters")
        return replace(either, unenforced=frozenset(unenforced))
    schema = None if answer is None else answer.text
    text = calls_grammar(
        dialect, tool_schemas, several=several, demanded=wanted.demanded, answer=schema, unenforced=unenforced
    )
    return OutputGrammar(GrammarKind.LARK, text, "tools", frozenset(unenforced))


def _json_or_call_grammar(
    answer: OutputGrammar, tools: Sequence[tuple[str, str, str]], arguments: str
) -> OutputGrammar:
    """Return a grammar for a JSON response or a bare JSON call. Both start alike, so they must share one schema."""
    schema = json.loads(answer.text)
    shared = {keyword: schema.pop(keyword) for keyword in ("$defs", "definitions", "x-guidance") if keyword in schema}
    calls = []
    for name, text, _ in tools:
        argument_schema = {**(ANY_OBJECT if "$ref" in text else json.loads(text))}
        argument_schema.pop("x-guidance", None)
        fields = {"name": {"const": name}, arguments: argument_schema}
        calls.append({"type": "object", "properties": fields, "required": list(fields), "additionalProperties": False})
    return OutputGrammar(GrammarKind.JSON_SCHEMA, json.dumps({"anyOf": [schema, *calls], **shared}), answer.param)


def _enforced_schema(tool: Mapping[str, Any], settings: ToolSettings) -> Mapping[str, Any]:
    """Return the schema to enforce on a tool's arguments: its own, or one that allows any object."""
    parameters: Mapping[str, Any] = tool["function"]["parameters"]
    return parameters if settings.demanded or _name(tool) in settings.strict else ANY_OBJECT


def _name(tool: Mapping[str, Any]) -> str:
    name: str = tool["function"]["name"]
    return name


def with_tools_in_prompt(
    messages: Sequence[Mapping[str, Any]], tools: Sequence[Mapping[str, Any]], required: bool = True
) -> tuple[Mapping[str, Any], ...]:
    """Return the messages with the tools listed in the system prompt, for a template without tool support."""
    listed = "\n".join(json.dumps(tool["function"], ensure_ascii=False) for tool in tools)
    lead = "Answer" if required else "Answer in plain text or, only if you need to,"
    text = f'{lead} with a call of one of these functions, as {{"name": ..., "arguments": {{...}}}}:\n{listed}'
    if messages and messages[0]["role"] == "system":
        first = {**messages[0], "content": f"{messages[0]['content']}\n\n{text}"}
        return (first, *messages[1:])
    return ({"role": "system", "content": text}, *messages)
