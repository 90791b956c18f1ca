"""Random responses with reasoning and tool calls, rendered with a family's template."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

from reference_nodes.text.vocabulary import Vocabulary
from tests.support.families import DONE, Family

QUESTION = {"role": "user", "content": "Will it rain?"}
LETTERS = [*"ab <>/=\"'\\\n,:{}[]()", "ø", "日本", "😀", "2", "true", "None", "\t", "\\n"]
MARKERS = ["</tool_call>", "<tool_call>", "</think>", "<think>", "</function>", "<parameter=z>"]
"""Markers that may appear inside values."""
SCALARS = ("string", "string", "integer", "number", "boolean", "null")


@dataclass(frozen=True)
class Sample:
    """The offered tools, and a response's reasoning, content and tool calls."""

    tools: list[dict[str, Any]]
    thought: str
    words: str
    calls: list[tuple[str, dict[str, Any]]]

    def written(self, vocabulary: Vocabulary) -> str:
        """Return the exact text that the model must generate, through its last token."""
        calls = [{"id": "abcdefghi", "function": {"name": name, "arguments": given}} for name, given in self.calls]
        turn = {"role": "assistant", "content": self.words, "reasoning_content": self.thought, "tool_calls": calls}
        prompt, whole = (
            vocabulary.whole(vocabulary.encode_chat([QUESTION, *more], self.tools)) for more in ([], [turn])
        )
        assert whole.startswith(prompt)
        return whole[len(prompt) : whole.rindex(DONE)] + DONE


def text(rng: random.Random, parts: list[str] = LETTERS + MARKERS) -> str:
    return "".join(rng.choices(parts, k=rng.randrange(7)))


def value(rng: random.Random, depth: int = 0) -> tuple[dict[str, Any], Any]:
    """A schema, and a value that fits it."""
    kind = rng.choice((*SCALARS, *(("array", "object") if depth < 2 else ())))
    if kind == "object":
        return random_object(rng, depth + 1)
    if kind == "array":
        schema, item = value(rng, depth + 1)
        return {"type": kind, "items": schema}, [item] * rng.randrange(3)
    found = {
        "string": text(rng), "integer": rng.randrange(-99, 10**12),
        "number": rng.randrange(-999, 999, 2) / 8,  # never whole: a grammar spells the enum value 1.0 as 1
        "boolean": rng.random() < 0.5, "null": None,
    }[kind]  # fmt: skip
    schemas: list[dict[str, Any]] = [{"type": kind}] * 3 + [{"enum": [found]}]
    if kind == "string":
        schemas += [{"type": kind, "maxLength": len(found) + 1}]
    if kind != "null" and found != "None":  # which a template may write for null too
        schemas += [{"anyOf": [{"type": kind}, {"type": "null"}]}]
    return rng.choice(schemas), found


def random_object(rng: random.Random, depth: int = 0) -> tuple[dict[str, Any], dict[str, Any]]:
    drawn = {name: value(rng, depth) for name in rng.sample(["a", "ab", "city", "file_path", "n2"], rng.randrange(4))}
    given = {name: found for name, (_, found) in drawn.items() if rng.random() < 0.8}
    required = [name for name in given if rng.random() < 0.5]
    return {
        "type": "object",
        "properties": {name: schema for name, (schema, _) in drawn.items()},
        "required": required,
    }, given


def sample(family: Family, rng: random.Random, demanded: bool = False) -> Sample:
    """Return a random response. With ``demanded``, it has tool calls and no content."""
    drawn = {name: random_object(rng) for name in ("get", "get_weather", "files.read-1")}
    tools = [{"type": "function", "function": {"name": name, "parameters": drawn[name][0]}} for name in drawn]
    called = rng.choices(list(drawn), k=rng.randint(demanded, 1 if family.between is None else 3))
    reasoning = (
        f"Hm {text(rng, [*LETTERS, '<tool_call>'])}."
        if family.opened or (family.thought and rng.random() < 0.7)
        else ""
    )
    has_content = not demanded and (not called or (family.form != "JSON" and rng.random() < 0.5))
    content = f"So {text(rng, LETTERS)}." if has_content else ""
    return Sample(tools, reasoning, content, [(name, drawn[name][1]) for name in called])
