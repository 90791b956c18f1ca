"""What common clients send and look for, beyond the APIs' documentation."""

import gzip
import json
import socket

import httpx
import ollama
import pytest
from hypothesis import given
from hypothesis import strategies as st

from reference_nodes.http.base.asgi import Verbatim, compact
from reference_nodes.http.completion.request import MAX_STOPS
from reference_nodes.http.parsers.fields import parse_json
from tests.support.families import DONE, FAMILIES, serve_scripted_model

CHAT = "/v1/chat/completions"
CONTEXT_TOKENS = 4096
HALF_EMOJI = "\ud83c"
TEXT_PATHS = [CHAT, "/v1/completions", "/v1/responses", "/v1/messages", "/api/chat", "/api/generate", "/completion"]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    with serve_scripted_model(tmp_path_factory.mktemp("clients"), FAMILIES["Qwen 3"]) as served:
        yield served


@pytest.fixture
def client(model):
    model.set_response("ABCDEF" + DONE)
    with httpx.Client(base_url=model.side.address, timeout=120, trust_env=False) as client:
        yield client


def post(client, path, text="hello", **fields):
    if path in (CHAT, "/v1/messages", "/api/chat"):
        question = {"messages": [{"role": "user", "content": text}]}
    else:
        question = {"input" if path == "/v1/responses" else "prompt": text}
    return client.post(path, content=json.dumps({**question, "stream": False, **fields}))


def content_of(response):
    assert response.status_code == 200, response.text
    return response.json()["choices"][0]["message"]["content"]


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", TEXT_PATHS)
def test_overflow_errors_have_the_phrases_of_litellm_and_langchain(client, path, stream):
    text = post(client, path, "x" * CONTEXT_TOKENS, stream=stream).text
    assert "prompt is too long" in text
    assert "exceeds the context window" in text
    assert str(CONTEXT_TOKENS) in text


@pytest.mark.parametrize("path", TEXT_PATHS)
def test_streams_survive_unicode_line_splitting(model, client, path):
    model.set_response("a\x85b\u2028c\u2029d" + DONE)
    lines = [line for line in post(client, path, stream=True).iter_lines() if "{" in line]
    documents = json.dumps([json.loads(line.removeprefix("data: ")) for line in lines], ensure_ascii=False)
    assert all(character in documents for character in "\x85\u2028\u2029")


def test_ollamas_client_reads_a_line_separator(model):
    model.set_response("one\u2028two" + DONE)
    chunks = ollama.Client(model.side.address).generate("m", "hello", stream=True)
    assert "".join(chunk.response for chunk in chunks) == "one\u2028two"


@given(st.text(st.characters() | st.sampled_from("\x85\u2028\u2029\x0b\x0c\x1c\r\n\\")))
def test_any_text_is_encoded_on_one_line(text):
    encoded = compact({text: Verbatim(json.dumps([text], ensure_ascii=False, indent=1))}).decode()
    assert encoded.splitlines() == [encoded]
    assert parse_json(encoded.encode()) == parse_json(json.dumps({text: [text]}).encode())


@pytest.mark.parametrize("accept", ["*/*", "application/json", None])
def test_the_probe_for_ollama_succeeds(client, accept):
    del client.headers["accept"]
    response = client.get("/", headers={"accept": accept} if accept else {})
    assert (response.status_code, response.text) == (200, "Ollama is running")


def test_a_browser_gets_the_web_ui(client):
    response = client.get("/", headers={"accept": "text/html,application/xhtml+xml,*/*;q=0.8"})
    assert "<title>" in response.text
    assert response.headers["vary"] == "Accept"


def test_the_model_list_has_the_context_length_under_each_name(client):
    for entry in (*client.get("/v1/models").json()["data"], client.get("/v1/models/m").json()):
        lengths = [entry["context_length"], entry["max_model_len"], entry["meta"]["n_ctx"], entry["max_input_tokens"]]
        assert lengths == [CONTEXT_TOKENS] * 4


@pytest.mark.parametrize("path", ["/v1/models", "/api/tags", "/v1/health", "/missing"])
def test_json_names_its_charset(client, path):
    response = client.get(path)
    assert response.status_code == (404 if path == "/missing" else 200)
    assert response.headers["content-type"] == "application/json; charset=utf-8"


@pytest.mark.parametrize("path", [CHAT, "/api/embed", "/tokenize"])
def test_a_compressed_body_gets_415(client, path):
    response = client.post(path, content=gzip.compress(b"{}"), headers={"content-encoding": "gzip"})
    assert (response.status_code, response.headers["accept-encoding"]) == (415, "identity")


def test_ipv6_loopback_is_served_as_the_same_caller(model, client):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6 loopback address")
    first = post(client, "/v1/responses").json()
    url = model.side.address.replace("127.0.0.1", "[::1]") + "/v1/responses"
    assert client.post(url, json={"input": "more", "previous_response_id": first["id"]}).status_code == 200


@pytest.mark.parametrize("path", TEXT_PATHS)
def test_half_an_emoji_becomes_a_replacement_character(model, client, path):
    assert post(client, path, f"a{HALF_EMOJI}b \U0001f389").status_code == 200
    assert "a\ufffdb \U0001f389" in model.vocabulary.whole(model.target.prompt)


def test_half_an_emoji_is_replaced_in_tools_calls_and_results(model, client):
    schema = {"type": "object", "properties": {f"key{HALF_EMOJI}": {"description": f"about{HALF_EMOJI}"}}}
    call = {"id": "a", "function": {"name": "read", "arguments": json.dumps({"text": f"argument{HALF_EMOJI}"})}}
    messages = [
        {"role": "user", "content": "Read it."},
        {"role": "assistant", "reasoning_content": f"reasoning{HALF_EMOJI}", "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "a", "content": f"result{HALF_EMOJI}"},
    ]
    content_of(post(client, CHAT, messages=messages, tools=[{"name": "read", "parameters": schema}]))
    prompt = model.vocabulary.whole(model.target.prompt)
    assert all(f"{word}\ufffd" in prompt for word in ("key", "about", "argument", "reasoning", "result"))


def test_top_p_zero_is_greedy(client):
    """At this temperature, every token of the scripted model is about as likely as the best."""
    assert content_of(post(client, CHAT, temperature=100, max_tokens=20, top_p=0)) == "ABCDEF"
    assert content_of(post(client, CHAT, temperature=100, max_tokens=20, seed=0)) != "ABCDEF"


def test_many_stop_strings_apply(client):
    stops = [*(f"CD{number}" for number in range(MAX_STOPS - 1)), "EF"]
    assert content_of(post(client, CHAT, stop=stops)) == "ABCD"
    assert post(client, CHAT, stop=[*stops, "more"]).json()["error"]["param"] == "stop"


def test_stop_tokens_are_limited_by_the_contract(model, client):
    unused = sorted(set(range(200)) - set(model.target.script))
    assert content_of(post(client, CHAT, stop_token_ids=unused[:63])) == "ABCDEF"
    assert post(client, CHAT, stop_token_ids=unused[:64]).json()["error"]["param"] == "stop_token_ids"


@pytest.mark.parametrize("option", ["num_predict", "repeat_penalty", "top_p", "top_k"])
def test_zero_in_ollamas_options_gives_the_whole_answer(client, option):
    assert post(client, "/api/chat", options={option: 0}).json()["message"]["content"] == "ABCDEF"
