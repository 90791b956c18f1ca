"""Calls of tools as a grammar, in the way that a model's chat template teaches them. No I/O."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from dsdproto.registry import MAX_GRAMMAR, GrammarKind
from reference_nodes.text.errors import RequestError
from reference_nodes.text.shapes import Shape, json_shape, quoted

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

    @property
    def binds(self) -> bool:
        """Whether a grammar is needed."""
        return self.demanded or bool(self.strict)


@dataclass(frozen=True, slots=True)
class Manner:
    """How a model writes calls."""

    marked: bool
    """between the marks; else an answer is one call, or none"""
    lines: bool = False
    """the marks have lines of their own"""
    arguments: str = "arguments"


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
    tools: Sequence[Mapping[str, Any]], wanted: Wanted, manner: Manner, several: bool, answer: Shape | None
) -> Shape:
    """An answer that is a call, or has some.

    :param several: the answer may have any number of them.
    :param answer: JSON that it is where it has none; None: any text.

    Raises RequestError.
    """
    names = [name for name in map(_name, tools) if wanted.only in (None, name)]
    among = [(name, shape.text) for name, shape in zip(names, shapes_of_tools(tools, wanted))]
    if answer is not None and not manner.marked and not wanted.demanded:
        return _either(answer, among, manner)
    gap = "\n" if manner.lines else ""
    one = f"({' | '.join(f'call{number}' for number in range(len(among)))})"
    rules = [f"call{number}: {_rule(name, schema, manner)}" for number, (name, schema) in enumerate(among)]
    end = quoted(gap + END)
    whole = f"call: {quoted(BEGIN + gap)} {one} {end}" if manner.marked else f"call: {one}"
    calls = 'call ("\\n" call)*' if several and manner.marked else "call"
    if wanted.demanded:
        begin = [f"start: {calls}", whole]
    elif answer is not None:
        begin = [f"start: answer | {calls}", f"answer: %json {answer.text}", whole]
    elif manner.marked:
        begin = [
            f"start: {'call*' if several else 'call?'} text",
            f"call: _before {quoted(gap) + ' ' if gap else ''}{one} {end}",
            f"_before[lazy]: /(.|\\n)*{BEGIN}/",
            "text: /(.|\\n)*/",
        ]
    else:  # text that does not begin as JSON does
        begin = ["start: call | text?", whole, r"text: /[^{\[\s](.|\n)*/"]
    return Shape(GrammarKind.LARK, "\n".join([*begin, *rules, ""]), "tools")


def _either(answer: Shape, tools: Sequence[tuple[str, str]], manner: Manner) -> Shape:
    """JSON that is the answer or a call. Both begin alike, so one schema has to tell them apart."""
    schema = json.loads(answer.text)
    shared = {keyword: schema.pop(keyword) for keyword in ("$defs", "definitions", "x-guidance") if keyword in schema}
    calls = []
    for name, text in tools:
        bound = {**(ANY if "$ref" in text else json.loads(text))}
        bound.pop("x-guidance", None)
        fields = {"name": {"const": name}, manner.arguments: bound}
        calls.append({"type": "object", "properties": fields, "required": list(fields), "additionalProperties": False})
    return Shape(GrammarKind.JSON_SCHEMA, json.dumps({"anyOf": [schema, *calls], **shared}), answer.param)


def _rule(name: str, schema: str, manner: Manner) -> str:
    head = f'{{"name": {json.dumps(name)}, "{manner.arguments}": '
    return f"{quoted(head)} %json {schema} {quoted('}')}"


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
