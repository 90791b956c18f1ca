"""What measuring tools add to requests: `return_token_ids`, `min_tokens` and lists of prompts."""

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from reference_nodes.http.completion.multiple_choices import MAX_PROMPTS
from reference_nodes.text.parsing.output_decoder import StopCutter
from tests.http.plain_requests import CHAT, HELLO, events
from tests.support.http_node import http_server
from tests.support.scripted_model import EOS_TOKEN, write_scripted_model

COMPLETIONS = "/v1/completions"
PIECES = ["Hello", " there", " you"]
STREAM = {"stream": True, "stream_options": {"include_usage": True}}


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    model = write_scripted_model(tmp_path_factory.mktemp("scripted"), PIECES)
    with (
        http_server(tmp_path_factory.mktemp("node"), str(model)) as server,
        httpx.Client(base_url=server.address, timeout=120, trust_env=False) as client,
    ):
        yield client


def post(client, path, **fields):
    prompt = {"prompt": "a\n"} if "chat" not in path and "completion" in path else {"messages": [HELLO]}
    return client.post(path, json={"temperature": 0, "max_tokens": 20, **prompt, **fields})


@pytest.mark.parametrize("path", [CHAT, COMPLETIONS])
@pytest.mark.parametrize("stop", [None, " there you!", " there"])
def test_token_ids_are_those_that_usage_counts(client, path, stop):
    expected = [*client.post("/tokenize", json={"content": "".join(PIECES)}).json()["tokens"][-3:], EOS_TOKEN]
    expected = expected[:2] if stop == " there" else expected
    whole = post(client, path, return_token_ids=True, stop=stop).json()
    *chunks, last = events(post(client, path, return_token_ids=True, stop=stop, **STREAM))
    assert whole["choices"][0]["token_ids"] == expected
    assert [token for chunk in chunks for token in chunk["choices"][0].get("token_ids", ())] == expected
    assert last["usage"]["completion_tokens"] == len(expected)
    for document in (whole, chunks[0]):
        prompt = (document if path == CHAT else document["choices"][0])["prompt_token_ids"]
        assert len(prompt) == last["usage"]["prompt_tokens"]


def test_llama_server_returns_tokens(client):
    expected = post(client, COMPLETIONS, return_token_ids=True).json()["choices"][0]["token_ids"]
    assert post(client, "/completion", return_tokens=True).json()["tokens"] == expected
    chunks = events(post(client, "/completion", return_tokens=True, stream=True))
    assert [token for chunk in chunks for token in chunk["tokens"]] == expected


@pytest.mark.parametrize("path", [CHAT, COMPLETIONS])
@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"min_tokens": 3}, 4),
        ({"min_tokens": 4, "max_tokens": 4}, 4),
        ({"min_tokens": 20}, 20),
        ({"min_new_tokens": 20}, 20),
        ({"min_tokens": 20, "ignore_eos": True}, 20),
        ({"min_tokens": 20, "ignore_eos": True, "stop_token_ids": [EOS_TOKEN]}, 20),
        ({"min_tokens": 20, "logit_bias": {EOS_TOKEN: 100}}, 20),
        ({"min_tokens": 7, "logit_bias": {EOS_TOKEN: 100}}, 8),
        ({"min_tokens": 1, "stop": " there"}, 2),
        ({"min_tokens": 2, "stop": " there"}, 4),
        ({"min_tokens": 2, "stop": "ere y"}, 3),
    ],
)
def test_min_tokens(client, path, fields, expected):
    body = post(client, path, return_token_ids=True, **fields).json()
    assert body["usage"]["completion_tokens"] == expected
    if not fields.get("ignore_eos"):
        assert EOS_TOKEN not in body["choices"][0]["token_ids"][: fields.get("min_tokens", 20)]


def test_min_tokens_yields_to_a_grammar(client):
    (choice,) = post(client, COMPLETIONS, min_tokens=20, guided_choice=["Hello"]).json()["choices"]
    assert (choice["text"], choice["finish_reason"]) == ("Hello", "stop")


@given(
    st.lists(st.text("ab", min_size=1, max_size=3), max_size=8),
    st.text("ab", min_size=1, max_size=3),
    st.integers(0, 8),
)
def test_a_stop_string_must_end_after_the_minimum(pieces, stop, minimum):
    cutter, text = StopCutter([stop, "ababc"]), "".join(pieces)
    found = "".join(cutter.push(piece, index >= minimum) for index, piece in enumerate(pieces)) + cutter.finish()
    at = text.find(stop, max(len("".join(pieces[:minimum])) - len(stop) + 1, 0))
    assert found == (text if at < 0 else text[:at])


@pytest.mark.parametrize("as_ids", [False, True])
def test_each_prompt_gets_the_choices_of_its_own_request(client, as_ids):
    prompts = ["aHello", "a\n", "aaaHello there"] * 4
    if as_ids:
        prompts = [client.post("/tokenize", json={"content": text}).json()["tokens"] for text in prompts]
    fields = {"n": 2, "seed": 3, "temperature": 1.5, "max_tokens": 5}
    single = [post(client, COMPLETIONS, prompt=prompt, **fields).json() for prompt in prompts]
    expected = dict(enumerate(choice["text"] for body in single for choice in body["choices"]))
    whole = post(client, COMPLETIONS, prompt=prompts, **fields).json()
    assert [(choice["index"], choice["text"]) for choice in whole["choices"]] == list(expected.items())
    *chunks, last = events(post(client, COMPLETIONS, prompt=prompts, **fields, **STREAM))
    streamed = dict.fromkeys(expected, "")
    for (choice,) in (chunk["choices"] for chunk in chunks):
        streamed[choice["index"]] += choice["text"]
    assert streamed == expected
    for name in ("prompt_tokens", "completion_tokens", "total_tokens"):
        assert whole["usage"][name] == last["usage"][name] == sum(body["usage"][name] for body in single)


@pytest.mark.parametrize(
    ("path", "fields", "param"),
    [
        (CHAT, {"min_tokens": 21}, "min_tokens"),
        (CHAT, {"min_tokens": -1}, "min_tokens"),
        (CHAT, {"echo": True}, "echo"),
        (COMPLETIONS, {"max_tokens": 0}, "max_tokens"),
        (COMPLETIONS, {"echo": True, "suffix": "a"}, "echo"),
        (COMPLETIONS, {"prompt": ["a", None]}, "prompt[1]"),
        (COMPLETIONS, {"prompt": [[5], []]}, "prompt[1]"),
        (COMPLETIONS, {"prompt": [[5], [1 << 20]], "stream": True}, "prompt[1]"),
        (COMPLETIONS, {"prompt": ["a", "a " * 9999], "stream": True}, "prompt[1]"),
        (COMPLETIONS, {"prompt": ["a"] * (MAX_PROMPTS + 1)}, "prompt"),
        ("/completion", {"prompt": ["a", "b"]}, "prompt"),
        ("/completion", {"echo": True}, "echo"),
        ("/completion", {"return_token_ids": True}, "return_token_ids"),
    ],
)
def test_invalid_requests(client, path, fields, param):
    response = post(client, path, **fields)
    assert (response.status_code, response.json()["error"]["param"]) == (400, param)
