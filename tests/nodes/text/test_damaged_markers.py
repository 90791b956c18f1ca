"""Delete, repeat or truncate each marker of every call format: the result is the intended calls, or text."""

import json
import random
import re
from contextlib import suppress
from itertools import count

import pytest

from dsdpmodels.files.chat import ChatTemplate
from reference_nodes.text.parsing import Calls, Reader, dialect_of
from tests.nodes.text.spans import split_reasoning
from tests.support.families import DONE, FAMILIES
from tests.support.random_responses import QUESTION

MARKER = re.compile(r"<[^<>\n]+>|\[/?[A-Z_]+\]|to=(functions\.)?|call:|\"(name|arguments|parameters|args)\":")
TYPES = {"path": "string", "text": "string", "size": "integer", "tags": "array", "undeclared": "string"}
DECLARED = {"write": ("path", "text", "size", "tags"), "append": ("path",), "log": ()}
TOOLS = [
    {"function": {"name": name, "parameters": {"properties": {key: {"type": TYPES[key]} for key in keys}}}}
    for name, keys in DECLARED.items()
]
REASONING = "Secret."


def random_calls(family, rng):
    serial = count(7000)

    def value(key):
        number = next(serial)
        text = rng.choice(["{}.txt", "one\n  {}", "a, b: {}", "{} > 1"]).format(number)
        return {"string": text, "integer": number, "array": [text]}[TYPES[key]]

    names = rng.choices(list(DECLARED), k=1 if family.between is None else rng.randint(1, 3))
    return [(name, {key: value(key) for key in rng.sample(list(TYPES), rng.randint(1, 3))}) for name in names]


def mutations(text, rng):
    for found in MARKER.finditer(text):
        before, marker, after = text[: found.start()], found[0], text[found.end() :]
        own_line = before.endswith("\n") and after.startswith("\n")
        if own_line:
            yield before + after[1:]
        for new in ("", marker + "\n" * own_line + marker, marker[: rng.randrange(1, len(marker))]):
            yield before + new + after


def parse_output(dialect, in_reasoning, chunks, streamed=()):
    """Parse text chunks in a model's output format, and return (reasoning, content, tool calls)."""
    reasoning_formats, calls = [dialect.thought] if dialect.thought else [], Calls()
    reader = Reader(reasoning_formats, in_reasoning, dialect.forms(), TOOLS, streamed=streamed, expect_thought=True)
    spans = [*(span for chunk in chunks for span in reader.push(chunk)), *reader.finish()]
    for span in spans:
        calls.add(span.kind, span.text)
    return *split_reasoning(spans), calls.all()


def calls_with_valid_json(calls):
    for call in calls:
        with suppress(ValueError):
            yield call.name, json.loads(call.arguments)


@pytest.mark.parametrize("name", FAMILIES)
@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(1), id="few"),
        pytest.param(range(1, 10), id="more", marks=pytest.mark.slow),
        pytest.param(range(10, 40), id="many", marks=pytest.mark.campaign),
    ],
)
def test_a_damaged_marker_never_gives_a_wrong_call(name, seeds):
    family = FAMILIES[name]
    template, in_reasoning = ChatTemplate(family.template, {}, name), bool(family.opened)
    dialect, prompt = dialect_of(template.as_it_is, template.literals, {}), template.as_it_is([QUESTION], TOOLS)
    for seed in seeds:
        rng = random.Random(seed)
        intended = random_calls(family, rng)
        turn = {
            "role": "assistant",
            "content": "" if family.form == "JSON" else rng.choice(["", "I will."]),
            "reasoning_content": REASONING,
            "tool_calls": [{"function": {"name": tool, "arguments": arguments}} for tool, arguments in intended],
        }
        intact = template.as_it_is([QUESTION, turn], TOOLS).removeprefix(prompt).partition(DONE)[0]
        assert list(calls_with_valid_json(parse_output(dialect, in_reasoning, [intact])[2])) == intended
        for text in mutations(intact, rng):
            where = f"seed {seed}: {text!r}"
            reasoning, content, calls = parse_output(dialect, in_reasoning, [text])
            delivered = list(calls_with_valid_json(calls))
            assert len(delivered) == len(calls) and delivered == [each for each in intended if each in delivered], where
            for number in re.findall(r"7\d{3}", intact):
                assert number in f"{reasoning}{content}{delivered}", f"a value vanished; {where}"
            chunks = re.findall(f"(?s).{{1,{rng.randint(1, 9)}}}", text)
            assert parse_output(dialect, in_reasoning, chunks) == (reasoning, content, calls), where
            # With eager_input_streaming, a malformed call has already begun, and ends as invalid JSON.
            _, eager_content, eager_calls = parse_output(dialect, in_reasoning, chunks, streamed=None)
            assert all(call in intended for call in calls_with_valid_json(eager_calls)), where
            assert REASONING not in content + eager_content, where
