"""Responses satisfy the published schemas, and real client libraries recognize a context overflow."""

import json
import subprocess
import sys
from importlib import resources

import httpx
import pytest

from reference_nodes.http.apis.anthropic.response import keepalive_without_block
from reference_nodes.http.apis.openai_responses.response import ResponseWriter
from reference_nodes.http.completion.chunks import StreamState
from tests.support.families import DONE, FAMILIES, serve_scripted_model
from tests.support.http_node import http_server, write_tool_model

pytestmark = [pytest.mark.programs, pytest.mark.filterwarnings("ignore:.*RefResolver")]

CALL = '<tool_call>\n{"name": "get_weather", "arguments": {"location": "Oslo"}}\n</tool_call>'
REASONING = "<think>\nLet me see.</think>\n\n"
NOT_SCHEMA_FAULTS = {
    "open-responses": {"image-input": "HTTP 400", "error-handling": "HTTP 200"},
    "openai-chat": {"chat-image-input": "HTTP 400", "chat-error-handling": "HTTP 200"},
    "anthropic": {"anth-image-input": "HTTP 400"},
}
"""The scripted model reads no images, and a request without a model gets the default one."""
OVERLONG = [{"role": "user", "content": "word " * 1000}]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    with serve_scripted_model(tmp_path_factory.mktemp("compliance"), FAMILIES["Qwen 3"]) as served:

        def answer(prompt):
            text = served.vocabulary.whole(prompt)
            reply = CALL if "get_weather" in text else "{}" if "JSON" in text else "Hello."
            return served.vocabulary.encode_more(REASONING * ("reasoning" in text) + reply + DONE)

        served.target.answer = answer
        yield served


@pytest.mark.parametrize("api", NOT_SCHEMA_FAULTS)
def test_llm_comply_finds_no_schema_fault(model, api):
    options = ["--format", api, "--base-url", model.side.api, "--api-key", "none", "--model", "m", "--json"]
    command = [sys.executable, "-m", "llm_comply.cli", *options]
    report = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout)
    print(api, report["summary"])
    failures = {each["id"]: each["errors"] for each in report["results"] if each["status"] == "failed"}
    assert {name: errors[0][:8] for name, errors in failures.items()} == NOT_SCHEMA_FAULTS[api], failures
    assert report["summary"]["passed"] >= 6


def load_schemas(name):
    from llm_comply.schema import SpecLoader

    return SpecLoader(str(resources.files("llm_comply") / "specs" / name))


def documents_in(text):
    return [json.loads(line[6:]) for line in text.splitlines() if line.startswith("data: {")]


def post(model, path, **body):
    return httpx.post(model.side.api + path, json=body, timeout=120, trust_env=False)


FUNCTION = {"type": "function", "name": "get_weather"}


@pytest.mark.parametrize(
    "fields",
    [
        {"input": "Show your reasoning.", "reasoning": {"effort": "minimal"}, "text": {"verbosity": "low"}},
        {"input": "JSON", "text": {"format": {"type": "json_object"}}, "instructions": [{"text": "Be brief."}]},
        {"tools": [{"name": "get_weather"}, {"type": "web_search"}], "tool_choice": FUNCTION},
        {"tools": [FUNCTION], "tool_choice": {"type": "allowed_tools", "tools": [FUNCTION]}, "max_tool_calls": 1},
        {"max_output_tokens": 1, "top_logprobs": 2, "user": 7, "service_tier": "flex", "prompt_cache_key": "a"},
        {"input": OVERLONG},
    ],
    ids=["reasoning", "json", "tool", "allowed tools", "cut off", "overflow"],
)
def test_responses_satisfy_open_responses(model, fields):
    schemas = load_schemas("openresponses.json")
    whole = post(model, "/responses", **{"input": "Hi.", **fields})
    if fields.get("input") != OVERLONG:
        assert schemas.validate(whole.json(), "ResponseResource") == []
    events = documents_in(post(model, "/responses", **{"input": "Hi.", **fields}, stream=True).text)
    events += documents_in(ResponseWriter(None, fields, {}).waiting().decode())
    assert len(events) > 3
    for event in events:
        # OpenAI's SDKs and Codex know these events only by OpenAI's name.
        event["type"] = event["type"].replace("reasoning_text.", "reasoning.")
        assert schemas.validate_sse_event(event["type"], event) == [], event


def test_an_echoed_schema_differs_from_open_responses_only_by_being_present(model):
    """That schema allows only null there, while OpenAI's SDK requires an object."""
    text = {"format": {"type": "json_schema", "schema": {"type": "object"}}}
    response = post(model, "/responses", input="JSON", text=text).json()
    assert response["text"]["format"]["schema"] == {"type": "object"}
    response["text"]["format"]["schema"] = None
    assert load_schemas("openresponses.json").validate(response, "ResponseResource") == []


def test_messages_errors_and_models_satisfy_anthropics_schema(model):
    schemas = load_schemas("anthropic.json")
    question = [{"role": "user", "content": "Show your reasoning."}]
    for fields in ({"thinking": {"type": "adaptive"}}, {"tools": [{"name": "get_weather"}]}, {"max_tokens": 0}):
        assert schemas.validate(post(model, "/messages", messages=question, **fields).json(), "Message") == []
        events = documents_in(post(model, "/messages", messages=question, **fields, stream=True).text)
        stream = StreamState(official_sdk=True)
        events += documents_in(b"".join(keepalive_without_block(stream, "m") for _ in range(2)).decode())
        assert len(events) >= 5
        assert [error for event in events for error in schemas.validate(event, "MessageStreamEvent")] == []
    assert schemas.validate(post(model, "/messages", messages=OVERLONG).json(), "ErrorResponse") == []
    (entry,) = httpx.get(model.side.api + "/models", trust_env=False).json()["data"]
    assert schemas.validate(entry, "ModelInfo") == []


@pytest.fixture(scope="module")
def larger(tmp_path_factory):
    """A server whose tokenizer needs fewer tokens for the same text."""
    folder = write_tool_model(tmp_path_factory.mktemp("larger") / "larger", ["word ", "Enough room."])
    with http_server(tmp_path_factory.mktemp("larger-node"), str(folder)) as server:
        yield server


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("provider", ["openai", "hosted_vllm", "anthropic"])
def test_litellm_falls_back_on_an_overflow(model, larger, provider, stream, monkeypatch):
    for name in ("MODEL_COST_MAP", "ANTHROPIC_BETA_HEADERS"):  # Otherwise it downloads them.
        monkeypatch.setenv(f"LITELLM_LOCAL_{name}", "True")
    import litellm

    def deployment(name, server):
        base = server.address if provider == "anthropic" else server.api
        settings = {"model": f"{provider}/default", "api_base": base, "api_key": "none"}
        return {"model_name": name, "litellm_params": settings}

    deployments = [deployment("small", model.side), deployment("large", larger)]
    request = {"model": "small", "messages": OVERLONG, "stream": stream, "temperature": 0, "max_tokens": 20}
    with pytest.raises(litellm.ContextWindowExceededError):
        list(litellm.Router(deployments, num_retries=0).completion(**request))
    router = litellm.Router(deployments, num_retries=0, context_window_fallbacks=[{"small": ["large"]}])
    reply = router.completion(**request)
    parts = [chunk.choices[0].delta for chunk in reply] if stream else [reply.choices[0].message]
    assert "Enough room." in "".join(part.content or "" for part in parts)


@pytest.mark.parametrize("responses_api", [False, True])
def test_langchain_recognizes_an_overflow(model, responses_api):
    from langchain_core.exceptions import ContextOverflowError
    from langchain_openai import ChatOpenAI

    chat = ChatOpenAI(model="m", base_url=model.side.api, api_key="none", use_responses_api=responses_api)
    with pytest.raises(ContextOverflowError):
        chat.invoke(OVERLONG)
    with pytest.raises(ContextOverflowError):
        list(chat.stream(OVERLONG))
