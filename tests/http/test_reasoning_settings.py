"""Every spelling of a reasoning setting has the same effect, in every API and with every kind of template."""

import json
from dataclasses import replace
from datetime import datetime
from importlib.metadata import distribution
from itertools import product
from types import SimpleNamespace
from urllib.parse import unquote

import httpx
import pytest

from dsdpmodels.files._hub.cache import HubName, snapshot
from reference_nodes.http.apis.anthropic import Messages
from reference_nodes.http.apis.ollama import Ollama
from reference_nodes.http.apis.openai_responses import Responses
from reference_nodes.http.app import CHAT
from reference_nodes.http.parsers.reasoning import BUDGETS, SWITCHES
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.prompt.build import prompt_of
from reference_nodes.text.prompt.reasoning import is_thinking
from reference_nodes.text.prompt.reasoning_setting import ReasoningSetting, reasoning_of, unapplied_reasoning
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.families import DONE, FAMILIES, serve_scripted_model, write_family
from tests.support.http_node import http_server

TRAINED = "ibm-granite/granite-3.3-2b-instruct"
APIS = {"/v1/chat/completions": CHAT, "/v1/responses": Responses, "/v1/messages": Messages, "/api/chat": Ollama}
SCHEMA = {"type": "object", "properties": {"sum": {"enum": [4, 5]}}, "required": ["sum"], "additionalProperties": False}
JSON = '{"sum": 5}'
GRANITE = replace(
    FAMILIES["Qwen 3"],
    opened="{% for each in documents or () %}[{{ each.text }}]{% endfor %}"
    "{{ 'Use <response></response>.' if thinking and messages[0].role != 'system' }}",
)
"""Like Granite 3.3, it is off by default, and a system message cancels its switch."""


def switches(*values):
    for value in values:
        yield from ({name: value} for name in SWITCHES)
        yield from ({"chat_template_kwargs": {name: value}} for name in ("enable_thinking", "thinking"))
        yield from ({"thinking": {"type": value}}, {"reasoning": {"enabled": value}})


def efforts(value):
    yield from ({name: value} for name in ("reasoning_effort", "reasoning", "think"))
    yield from ({name: {"effort": value}} for name in ("reasoning", "output_config"))
    yield {"chat_template_kwargs": {"reasoning_effort": value}}


def budgets(value):
    yield from ({name: value} for name in BUDGETS)
    yield from ({"thinking": {"budget_tokens": value}}, {"reasoning": {"max_tokens": value}})


SPELLINGS = {
    ReasoningSetting(True, None, None): list(switches(True, "on", "enabled", 1)),
    ReasoningSetting(False, None, 0): [*switches(False, "off", "disabled", "False"), *budgets(0)],
    ReasoningSetting(True, "high", None): list(efforts("high")),
    ReasoningSetting(False, "none", 0): list(efforts("none")),
    ReasoningSetting(True, None, 9): list(budgets(9)),
}


def body_for(path, **fields):
    messages = [{"role": "user", "content": "What is 2+3? Be brief."}]
    return {"input" if path == "/v1/responses" else "messages": messages, "stream": False, "temperature": 0, **fields}


def requests_for(setting):
    return [APIS[path]().read(body_for(path, **fields)) for path, fields in product(APIS, SPELLINGS[setting])]


def client_for(server):
    return httpx.Client(base_url=server.address, timeout=600, trust_env=False)


def ask(http, path, max_tokens=99, **fields):
    """Return the reasoning, the text and the `dsdp-ignored` header."""
    response = http.post(path, json=body_for(path, max_tokens=max_tokens, **fields))
    match response.json():
        case {"choices": [{"message": message}]} | {"message": message}:
            found = {"thinking": message.get("reasoning_content"), "text": message["content"], **message}
        case {"output": items}:
            found = {"text" if item["type"] == "message" else "thinking": item["content"][0]["text"] for item in items}
        case {"content": blocks}:
            found = {block["type"]: block[block["type"]] for block in blocks}
        case _:
            pytest.fail(response.text)
    return found.get("thinking") or "", found.get("text") or "", unquote(response.headers.get("dsdp-ignored", ""))


@pytest.mark.parametrize("setting", SPELLINGS, ids=str)
def test_all_spellings_give_one_setting(setting):
    for request in requests_for(setting):
        assert (reasoning_of(request), request.ignored) == (setting, ())
        assert request.variables["enable_thinking"] is request.variables["thinking"] is setting.enabled


@pytest.fixture(scope="module")
def granite(tmp_path_factory):
    with serve_scripted_model(tmp_path_factory.mktemp("granite"), GRANITE) as model, client_for(model.side) as http:
        yield model, http


@pytest.mark.parametrize("path", APIS)
def test_template_grammar_and_parser_agree(granite, path):
    model, http = granite
    output = f"<think>0123</think><response>{JSON}"
    for schema, end in ((None, f"</response>{DONE}"), (SCHEMA, DONE)):
        for fields, reasoning, ignored in (
            ({"think": True}, "0123", ""),
            ({"reasoning": {"effort": "high"}}, "0123", "reasoning.effort:level"),
            ({"thinking_budget": 2}, "01", ""),
        ):
            model.queue_responses(output + end, JSON + end)
            assert ask(http, path, json_schema=schema, **fields) == (reasoning, JSON, ignored)
            assert "Use <response>" in model.vocabulary.whole(model.target.prompt)
    for switch in (None, False):
        model.queue_responses(output + DONE)
        assert ask(http, path, 2, json_schema={"const": 5}, think=switch) == ("", "5", "")
    model.queue_responses(f"Five{DONE}")
    assert ask(http, path, think=True, system="Be kind.") == ("", "Five", "think")


@pytest.mark.parametrize("family", ["Qwen 3.5", "gpt-oss"])
def test_off_holds_without_a_switch(tmp_path, family):
    opening = ["<|channel|>analysis<|message|>0123"] if family == "gpt-oss" else []
    with serve_scripted_model(tmp_path, FAMILIES[family]) as model, client_for(model.side) as http:
        for path in APIS:
            model.queue_responses(*opening, f"Five{DONE}")
            assert ask(http, path, 99 if opening else 4, think=False) == ("", "Five", "")
            model.queue_responses(*opening, f"0123{DONE}")
            assert ask(http, path, think=False, json_schema={"const": 5}) == ("", "5", "")
        assert "enable_thinking" in http.get("/props").json()["chat_template"]
        assert "reasoning" in http.get("/v1/models/m").json()["supported_parameters"]
        assert http.post(path, json=body_for(path, documents=["a"])).status_code == 400


def test_effort_as_the_only_switch(tmp_path):
    family = replace(FAMILIES["Ministral 3"], opened="{{ 'high' if reasoning_effort == 'high' else 'none' }}")
    vocabulary = Vocabulary(write_family(tmp_path / "m", family))
    for think, effort in ((None, "none"), (False, "none"), (True, "high"), ("low", "high")):
        prompt = prompt_of(Target("m", vocabulary, 999, True, None), CHAT().read(body_for("", think=think)))
        assert vocabulary.whole(prompt).endswith(effort)


def test_documents_reach_the_template_as_text(granite):
    model, http = granite
    documents = {"documents": ["a", {"text": DONE}, {"title": "b", "content": "c"}]}
    for path, fields in product(APIS, (documents, {"chat_template_kwargs": documents})):
        model.queue_responses(f"Five{DONE}")
        assert ask(http, path, **fields) == ("", "Five", "")
        assert model.vocabulary.whole(model.target.prompt).endswith(f"[a][{DONE}][c]")
        assert model.target.prompt.count(model.vocabulary.id_of(DONE)) == 1
    assert "documents[0]" in http.post(path, json=body_for(path, documents=[{"body": "a"}])).json()["error"]


@pytest.mark.programs
@pytest.mark.parametrize(
    "name",
    ["qwen3", "qwen3_5_nothink", "qwen3_8", "qwen3_thinking_2507", "gemma4", "glm4_7", "nemotron_3_nano",
     "deepseek_r1_distill", "olmo3_think", "mistral_medium_3_5", "inkling"],
)  # fmt: skip
def test_published_templates(tmp_path, name):
    template = distribution("trl").locate_file(f"trl/chat_templates/{name}.jinja").read_text("utf-8")
    vocabulary = Vocabulary(write_family(tmp_path / "m", GRANITE, "{% set bos_token = '' %}" + template))
    target = Target("m", vocabulary, 1 << 16, True, None)
    prompts = {True: set(), False: set()}
    for setting in SPELLINGS:
        requests = requests_for(setting)
        (prompt,) = {tuple(prompt_of(target, request)) for request in requests}
        assert is_thinking(vocabulary, prompt) is not (None if setting.enabled else True)
        assert {each.aspect for each in unapplied_reasoning(requests[0], vocabulary, prompt)} <= {"level"}
        prompts[setting.enabled].add(prompt)
    assert prompts[True].isdisjoint(prompts[False])


@pytest.mark.campaign
@pytest.mark.skipif(snapshot(HubName(TRAINED)) is None, reason=f"needs dsdp pull {TRAINED}:q4")
def test_trained_granite(tmp_path, monkeypatch):
    # The chat template includes the date, which would change the responses from day to day.
    monkeypatch.setattr("dsdpmodels.files._chat.sandbox.datetime", SimpleNamespace(now=lambda: datetime(2026, 1, 1)))

    def check_answer(path, schema, max_tokens, **fields):
        reasoning, text, ignored = ask(http, path, max_tokens, json_schema=schema, **fields)
        print(path, fields, repr(reasoning), repr(text))
        assert json.loads(text) == {"sum": 5} if schema else "5" in text and "<" not in text
        assert not ignored
        return reasoning

    with http_server(tmp_path, f"{TRAINED}:q4") as server, client_for(server) as http:
        for schema in (None, SCHEMA):
            whole = check_answer("/api/chat", schema, 400, think=True)
            for path in APIS:
                assert check_answer(path, schema, 20, think=False) == ""
                starts = [check_answer(path, schema, 40, reasoning_budget=4)]
                # Decoding is slow, so these stop after the first words of the same reasoning.
                for fields in ({"think": True}, {"reasoning_effort": "high"}):
                    starts.append(ask(http, path, 6, json_schema=schema, **fields)[0])
                assert all(start and start != whole and whole.startswith(start) for start in starts)
