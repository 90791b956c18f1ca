"""Random responses with reasoning and tool calls, rendered with a family's template."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

from reference_nodes.text.vocabulary import Vocabulary
from tests.support.families import DONE, Family

QUESTION = {"role": "user", "content": "Will it rain?"}
LETTERS = [*"ab <>/=\"'\\\n,:{}[]()", "ø", "日本", "😀", "2", "true", "None", "\t", "\\n"]
MARKS = ["</tool_call>", "<tool_call>", "</think>", "<think>", "</function>", "<parameter=z>"]
"""Markers that may appear inside values."""
SCALARS = ("string", "string", "integer", "number", "boolean", "null")


@dataclass(frozen=True)
class Sample:
    """An answer, and the tools that were offered."""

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


def text(chance: random.Random, parts: list[str] = LETTERS + MARKS) -> str:
    return "".join(chance.choices(parts, k=chance.randrange(7)))


def value(chance: random.Random, depth: int = 0) -> tuple[dict[str, Any], Any]:
    """A schema, and a value that fits it."""
    kind = chance.choice((*SCALARS, *(("array", "object") if depth < 2 else ())))
    if kind == "object":
        return members(chance, depth + 1)
    if kind == "array":
        schema, item = value(chance, depth + 1)
        return {"type": kind, "items": schema}, [item] * chance.randrange(3)
    found = {
        "string": text(chance), "integer": chance.randrange(-99, 10**12),
        "number": chance.randrange(-999, 999, 2) / 8,  # never whole: a grammar spells the enum value 1.0 as 1
        "boolean": chance.random() < 0.5, "null": None,
    }[kind]  # fmt: skip
    ways: list[dict[str, Any]] = [{"type": kind}] * 3 + [{"enum": [found]}]
    if kind == "string":
        ways += [{"type": kind, "maxLength": len(found) + 1}]
    if kind != "null" and found != "None":  # which a template may write for null too
        ways += [{"anyOf": [{"type": kind}, {"type": "null"}]}]
    return chance.choice(ways), found


def members(chance: random.Random, depth: int = 0) -> tuple[dict[str, Any], dict[str, Any]]:
    drawn = {
        name: value(chance, depth)
        for name in chance.sample(["a", "ab", "city", "file_path", "n2"], chance.randrange(4))
    }
    given = {name: found for name, (_, found) in drawn.items() if chance.random() < 0.8}
    needed = [name for name in given if chance.random() < 0.5]
    return {
        "type": "object",
        "properties": {name: schema for name, (schema, _) in drawn.items()},
        "required": needed,
    }, given


def sample(family: Family, chance: random.Random, demanded: bool = False) -> Sample:
    """Return a random response. With ``demanded``, it has tool calls and no content."""
    drawn = {name: members(chance) for name in ("get", "get_weather", "files.read-1")}
    tools = [{"type": "function", "function": {"name": name, "parameters": drawn[name][0]}} for name in drawn]
    called = chance.choices(list(drawn), k=chance.randint(demanded, 1 if family.between is None else 3))
    thought = (
        f"Hm {text(chance, [*LETTERS, '<tool_call>'])}."
        if family.opened or (family.thought and chance.random() < 0.7)
        else ""
    )
    speaks = not demanded and (not called or (family.form != "JSON" and chance.random() < 0.5))
    words = f"So {text(chance, LETTERS)}." if speaks else ""
    return Sample(tools, thought, words, [(name, drawn[name][1]) for name in called])
