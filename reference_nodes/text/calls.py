"""Calls of tools as a grammar, in the way that a model's chat template teaches them. No I/O."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from dsdproto.registry import MAX_GRAMMAR, GrammarKind
from reference_nodes.text.errors import RequestError
from reference_nodes.text.parsing import BARE, CallForm, Dialect, bare_json, calls_grammar, hermes
from reference_nodes.text.shapes import Shape, json_shape

BEGIN, END = "<tool_call>", "</tool_call>"
ANY = {"type": "object"}


@dataclass(frozen=True, slots=True)
class Wanted:
    """What a request says about calls, besides naming tools."""

    demanded: bool = False
    """the answer has to be a call"""
    only: str | None = None
    """the one tool that may be called"""
    strict: frozenset[str] = frozenset()
    """tools whose arguments fit their schemas in any case; those of the others do where a call is demanded"""
    eager: frozenset[str] = frozenset()
    """tools whose arguments are streamed even without a grammar, at the risk of invalid JSON"""

    @property
    def binds(self) -> bool:
        """Whether a grammar is needed."""
        return self.demanded or bool(self.strict)


@dataclass(frozen=True, slots=True)
class Manner:
    """How a model writes calls in JSON. A ``Dialect`` knows the other forms too."""

    marked: bool
    """between the marks; else an answer is one call, or none"""
    lines: bool = False
    """the marks have lines of their own"""
    arguments: str = "arguments"

    @property
    def form(self) -> CallForm:
        return hermes("\n" if self.lines else "", self.arguments) if self.marked else bare_json(self.arguments)


def manner_of(template: str) -> Manner:
    """``template``: all that the model's chat template can write."""
    marked = BEGIN in template
    named = not marked and '"parameters": ' in template  # as Llama 3 has it
    return Manner(marked, f"{BEGIN}\n" in template, "parameters" if named else "arguments")


def shapes_of_tools(tools: Sequence[Mapping[str, Any]], wanted: Wanted) -> Iterator[Shape]:
    """The arguments of each tool that may be called. Raises RequestError."""
    size = 0
    for number, tool in enumerate(tools):
        if wanted.only in (None, _name(tool)):
            lenient = _name(tool) not in wanted.strict
            shape = json_shape(_bound(tool, wanted), f"tools[{number}].function.parameters", lenient)
            if (size := size + len(shape.text)) > MAX_GRAMMAR:
                text = f"`tools` is not taken: the first {number + 1} have more than {MAX_GRAMMAR} bytes as a grammar."
                raise RequestError(text, param="tools", code="invalid_value")
            yield shape


def shape_of_calls(
    tools: Sequence[Mapping[str, Any]], wanted: Wanted, manner: Dialect | Manner, several: bool, answer: Shape | None
) -> Shape:
    """An answer that is a call, or has some.

    :param several: the answer may have any number of them.
    :param answer: JSON that it is where it has none; None: any text.

    Raises RequestError.
    """
    dialect = manner if isinstance(manner, Dialect) else Dialect(calls=manner.form)
    names = [name for name in map(_name, tools) if wanted.only in (None, name)]
    among = [(name, shape.text, shape.param) for name, shape in zip(names, shapes_of_tools(tools, wanted))]
    if answer is not None and dialect.calls.name == BARE.name and not wanted.demanded:
        return _either(answer, among, "arguments" if dialect.calls == BARE else "parameters")
    schema = None if answer is None else answer.text
    text = calls_grammar(dialect, among, several=several, demanded=wanted.demanded, answer=schema)
    return Shape(GrammarKind.LARK, text, "tools")


def _either(answer: Shape, tools: Sequence[tuple[str, str, str]], arguments: str) -> Shape:
    """JSON that is the answer or a call. Both begin alike, so one schema has to tell them apart."""
    schema = json.loads(answer.text)
    shared = {keyword: schema.pop(keyword) for keyword in ("$defs", "definitions", "x-guidance") if keyword in schema}
    calls = []
    for name, text, _ in tools:
        bound = {**(ANY if "$ref" in text else json.loads(text))}
        bound.pop("x-guidance", None)
        fields = {"name": {"const": name}, arguments: bound}
        calls.append({"type": "object", "properties": fields, "required": list(fields), "additionalProperties": False})
    return Shape(GrammarKind.JSON_SCHEMA, json.dumps({"anyOf": [schema, *calls], **shared}), answer.param)


def _bound(tool: Mapping[str, Any], wanted: Wanted) -> Mapping[str, Any]:
    parameters: Mapping[str, Any] = tool["function"]["parameters"]
    return parameters if wanted.demanded or _name(tool) in wanted.strict else ANY


def _name(tool: Mapping[str, Any]) -> str:
    name: str = tool["function"]["name"]
    return name


def told(messages: Sequence[Mapping[str, Any]], tools: Sequence[Mapping[str, Any]]) -> tuple[Mapping[str, Any], ...]:
    """A conversation that names the tools in its system prompt, for a template that has no place for them."""
    listed = "\n".join(json.dumps(tool["function"], ensure_ascii=False) for tool in tools)
    text = f'Answer with a call of one of these functions, as {{"name": ..., "arguments": {{...}}}}:\n{listed}'
    if messages and messages[0]["role"] == "system":
        first = {**messages[0], "content": f"{messages[0]['content']}\n\n{text}"}
        return (first, *messages[1:])
    return ({"role": "system", "content": text}, *messages)
