"""Detect a model's output formats: render a sample tool call with its chat template, and see which format parses it."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from reference_nodes.text.parsing.cursor import split_delimiter
from reference_nodes.text.parsing.formats import ANSWER_TAGS, BARE, CALLS, HERMES, THOUGHTS, CallFormat, ReasoningFormat
from reference_nodes.text.parsing.reader import Calls, Reader

Render = Callable[[Sequence[Mapping[str, Any]], Sequence[Mapping[str, Any]]], str]
"""Renders messages and tools, unmodified, with the chat template. Returns "" if the template rejects them."""

ARGUMENTS = {"city": "Tromsø", "days": 2}
SCHEMA = {"type": "object", "required": list(ARGUMENTS), "properties": {
    "city": {"type": "string", "description": "Where."}, "days": {"type": "integer", "description": "How long."},
}}  # fmt: skip
TOOLS = [{"type": "function", "function": {"name": "forecast", "description": "The weather.", "parameters": SCHEMA}}]
QUESTION = {"role": "user", "content": "Will it rain?"}
CALL = {"id": "abcdefghi", "type": "function", "function": {"name": "forecast", "arguments": ARGUMENTS}}
RESULT = {"role": "tool", "tool_call_id": CALL["id"], "name": "forecast", "content": "drizzle"}


@dataclass(frozen=True, slots=True)
class Dialect:
    """One model's formats for reasoning and tool calls."""

    thought: ReasoningFormat | None = None
    """The reasoning format, or None if the model does not reason."""
    calls: CallFormat = BARE
    """The tool-call format that grammars enforce."""
    known: bool = False
    """Whether ``calls`` is the model's own format, and not just the closest match."""
    strange: bool = False
    """Whether the template renders tool calls in an unsupported format, or refuses to render them."""
    tokens: Mapping[str, int] = field(default_factory=dict)
    """The model's special token IDs, by text."""
    answer_tags: tuple[str, str] | None = None
    """The tags that the model writes around its text when it reasons."""

    def forms(self) -> list[CallFormat]:
        """Return the formats to parse without a grammar: the model's own, Hermes and bare JSON, or all if unknown."""
        names = (self.calls.name, HERMES.name, BARE.name)
        others = [fmt for fmt in CALLS if fmt != self.calls and (fmt.name in names or not self.known)]
        return [self.calls, *others] if self.known else sorted([self.calls, *others], key=CALLS.index)


def dialect_of(write: Render, literals: str, tokens: Mapping[str, int]) -> Dialect:
    """Detect a model's formats. ``literals`` is the template's literal text; ``tokens`` has special IDs by text."""
    reasoning = next((fmt for fmt in THOUGHTS if _uses_reasoning_format(fmt, literals)), None)
    tags = next((pair for pair in ANSWER_TAGS if reasoning and all(tag in literals for tag in pair)), None)
    without_call = write([QUESTION], TOOLS)
    with_call = write([QUESTION, {"role": "assistant", "content": "", "tool_calls": [CALL]}, RESULT], TOOLS)
    turn = with_call.rpartition(QUESTION["content"])[2].partition(str(RESULT["content"]))[0]
    prompt = without_call.rpartition(QUESTION["content"])[2]
    reply = turn[next((at for at, (one, other) in enumerate(zip(turn, prompt)) if one != other), len(prompt)) :]
    # A format that must start a message is matched against the reply alone, without the generation prompt.
    if matching := [fmt for fmt in CALLS if _parses_sample(fmt, reasoning, reply if fmt.anchored else turn)]:
        return Dialect(reasoning, max(matching, key=lambda fmt: _similarity(fmt, turn)), True, False, tokens, tags)
    # Some templates only instruct the model how to call tools, and leave earlier calls to the client.
    mentioned = [fmt for fmt in CALLS if not fmt.anchored and _is_mentioned(fmt, literals, tokens)]
    unsupported = "Troms" in turn or bool(without_call and not with_call and not mentioned)
    mentioned = mentioned or [fmt for fmt in CALLS if fmt.name == BARE.name]
    nearest = max(mentioned, key=lambda fmt: (fmt.name == HERMES.name, _similarity(fmt, literals)))
    return Dialect(reasoning, nearest, False, unsupported, tokens, tags)


def _uses_reasoning_format(fmt: ReasoningFormat, literals: str) -> bool:
    """Return whether the template has the opening delimiter or, if reasoning is inline, at least the closing one."""
    return fmt.begin.strip() in literals or (not fmt.opener and fmt.end.strip() in literals)


def _parses_sample(fmt: CallFormat, reasoning: ReasoningFormat | None, text: str) -> bool:
    reader, calls = (
        Reader([reasoning] if reasoning and reasoning.opener else [], False, [fmt], TOOLS, lenient=False),
        Calls(),
    )
    for span in (*reader.push(text), *reader.finish()):
        calls.add(span.kind, span.text)
    try:
        return [json.loads(call.arguments) for call in calls.all()] == [ARGUMENTS]
    except ValueError:
        return False


def _similarity(fmt: CallFormat, text: str) -> int:
    """Score a variant of a format by how many of its delimiters appear verbatim in the text."""
    return sum(
        len(delimiter) if delimiter in text else -len(delimiter)
        for delimiter in fmt.delimiters()
        if delimiter != fmt.between
    )


def _is_mentioned(fmt: CallFormat, literals: str, tokens: Mapping[str, int]) -> bool:
    """Return whether the start of the format's first delimiter is in the template or is a special token."""
    first = split_delimiter(fmt.lead)[0]
    return first in literals or first in tokens
