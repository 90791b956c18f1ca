"""Which forms are a model's own: its chat template writes a call, and the row that reads it back is the one."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ._cursor import words_of
from ._forms import BARE, CALLS, HERMES, THOUGHTS, CallForm, ThoughtForm
from ._reader import Calls, Reader

Write = Callable[[Sequence[Mapping[str, Any]], Sequence[Mapping[str, Any]]], str]
"""Messages and tools as the chat template writes them, just as they are; empty where it refuses."""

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
    """How one model thinks and calls."""

    thought: ThoughtForm | None = None
    """None: it does not think"""
    calls: CallForm = BARE
    """what a grammar has it write"""
    known: bool = False
    """that is its own form; else it is the nearest one"""
    strange: bool = False
    """its template writes calls in a form that no row reads, or refuses to"""
    tokens: Mapping[str, int] = field(default_factory=dict)
    """its special tokens, by their text"""

    def forms(self) -> list[CallForm]:
        """Those that are read where no grammar binds: its own, and the two that any model may have picked up."""
        names = (self.calls.name, HERMES.name, BARE.name)
        others = [form for form in CALLS if form != self.calls and (form.name in names or not self.known)]
        return [self.calls, *others] if self.known else sorted([self.calls, *others], key=CALLS.index)


def dialect_of(write: Write, literals: str, tokens: Mapping[str, int]) -> Dialect:
    """``literals``: all that the chat template can write by itself. ``tokens``: the special ones, by their text."""
    thought = next((form for form in THOUGHTS if _thinks(form, literals)), None)
    asked = write([QUESTION], TOOLS)
    whole = write([QUESTION, {"role": "assistant", "content": "", "tool_calls": [CALL]}, RESULT], TOOLS)
    turn = whole.rpartition(QUESTION["content"])[2].partition(str(RESULT["content"]))[0]
    prompt = asked.rpartition(QUESTION["content"])[2]
    reply = turn[next((at for at, (one, other) in enumerate(zip(turn, prompt)) if one != other), len(prompt)) :]
    if fitting := [form for form in CALLS if _reads(form, thought, reply if form.anchored else turn)]:
        return Dialect(thought, max(fitting, key=lambda form: _likeness(form, turn)), True, tokens=tokens)
    # Some templates only tell the model how to call, and leave its earlier calls to the client.
    named = [form for form in CALLS if not form.anchored and _is_named(form, literals, tokens)]
    strange = "Troms" in turn or bool(asked and not whole and not named)
    named = named or [form for form in CALLS if form.name == BARE.name]
    nearest = max(named, key=lambda form: (form.name == HERMES.name, _likeness(form, literals)))
    return Dialect(thought, nearest, False, strange, tokens)


def _thinks(form: ThoughtForm, literals: str) -> bool:
    return form.begin.strip() in literals or (not form.opener and form.end.strip() in literals)


def _reads(form: CallForm, thought: ThoughtForm | None, text: str) -> bool:
    reader, calls = (
        Reader([thought] if thought and thought.opener else [], False, [form], TOOLS, lenient=False),
        Calls(),
    )
    for span in (*reader.push(text), *reader.finish()):
        calls.add(span.kind, span.text)
    try:
        return [json.loads(call.arguments) for call in calls.all()] == [ARGUMENTS]
    except ValueError:
        return False


def _likeness(form: CallForm, text: str) -> int:
    """Of several spellings, that one is best whose marks stand in the text letter by letter."""
    return sum(len(mark) if mark in text else -len(mark) for mark in form.marks() if mark != form.between)


def _is_named(form: CallForm, literals: str, tokens: Mapping[str, int]) -> bool:
    first = words_of(form.lead)[0]
    return first in literals or first in tokens
