"""A call comes back with the declared name, whatever its characters, in every call format."""

import json
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reference_nodes.http.completion.request import read_chat
from reference_nodes.text.parsing import HERMES, Kind, Reader
from tests.nodes.text.family_model import Model
from tests.support.families import FAMILIES
from tests.support.random_responses import QUESTION, Sample

NAMES = ["Get", "Get File", "Get File 2", "météo", "天気", "@acme/search", "price (€)", "a+b=c?", "x" * 300, "Get "]
NAMES += ["search", "use"]  # These begin like the headers of Muse's other messages.
ESCAPED_NAMES = ['say "hi"', "C:\\files"]
ARGUMENTS = {"city": "Oslo"}
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}


def tools_named(names):
    return [{"type": "function", "function": {"name": name, "parameters": SCHEMA}} for name in names]


@pytest.mark.parametrize(("family", "reasons"), [*((name, False) for name in FAMILIES), ("Muse Glimmer", True)])
def test_any_name_is_parsed_and_enforced(tmp_path, family, reasons):
    model = Model(tmp_path / "m", FAMILIES[family])
    tools = tools_named([*NAMES, *ESCAPED_NAMES])
    request = read_chat({"messages": [QUESTION], "tools": tools})
    reasoning = "hm" if reasons or FAMILIES[family].opened else ""
    for seed, name in enumerate([*NAMES, *ESCAPED_NAMES]):
        written = Sample(tools, reasoning, "", [(name, ARGUMENTS)]).written(model.vocabulary)
        # Templates write a name without escapes, but a grammar keeps JSON valid.
        escaped = written.replace(f':"{name}"', f":{json.dumps(name, ensure_ascii=False)}")
        escaped = escaped.replace(f': "{name}"', f": {json.dumps(name, ensure_ascii=False)}")
        for text in (written, escaped):
            assert model.parse(request, model.tokenize(text, random.Random(seed)))[2] == [(name, ARGUMENTS)]
        choice = {"type": "function", "function": {"name": name}}
        assert model.allows(read_chat({"messages": [QUESTION], "tools": tools, "tool_choice": choice}), escaped), name


@given(st.lists(st.text('ab é"\\:/\U0001f389', min_size=1).filter(str.strip), min_size=1, max_size=4), st.booleans())
def test_a_name_in_valid_json_is_decoded(names, ensure_ascii):
    name = names[0]
    others = [other for other in names if "\\" not in other and '"' not in other]  # Verbatim, they could be `name`.
    call = json.dumps({"name": name, "arguments": {}}, ensure_ascii=ensure_ascii)
    reader = Reader(forms=[HERMES], tools=tools_named([*others, name]))
    spans = [span for character in f"<tool_call>\n{call}\n</tool_call>" for span in reader.push(character)]
    assert [span.text for span in (*spans, *reader.finish()) if span.kind is Kind.CALL] == [name]
