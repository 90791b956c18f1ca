"""`echo` with the prompt's logprobs, in every engine and for a split model."""

import random
from contextlib import AsyncExitStack

import httpx
import numpy as np
import pytest

from dsdpmodels.base import TreeRequest
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import locate
from dsdpmodels.loading import load_target
from dsdproto.registry import Role
from dsdproto.roles.client import Started
from dsdproto.session import parameters_of
from dsdproto.wire.parameters import Parameters
from reference_nodes.client import make_contract
from reference_nodes.http.completion import echo
from reference_nodes.node import open_node
from reference_nodes.runtime.executors import VerifyExecutor
from reference_nodes.sessions import continuation_contract
from reference_nodes.text import prompt_logprobs
from reference_nodes.text.response import stream
from reference_nodes.text.vocabulary import Vocabulary
from tests.http.plain_requests import ask, events
from tests.http.servers import STANDALONE_ROLES, start_http
from tests.support.http_node import http_server
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.scripted_model import EOS_TOKEN, write_scripted_model
from tests.support.tiny_gguf import write_gguf
from tests.support.tiny_hf import write_folder
from tests.support.waiting import until

PATH = "/v1/completions"
HARNESS = {"temperature": 0, "max_tokens": 1, "logprobs": 1, "seed": 1234, "echo": True}
"""What lm-evaluation-harness sends."""
PROMPT = [*random.Random(0).choices(range(3, 60), k=100), EOS_TOKEN, *range(3, 50)]


def reference_rows(path):
    """Return the log-softmax after each token of the prompt: from transformers, or for GGUF the built-in engine."""
    torch = pytest.importorskip("torch")
    from transformers import AutoModelForCausalLM

    if path.is_file():
        target = load_target(locate(str(path)), compute=Compute("own", "cpu", 1))
        rows = [target.score([TreeRequest("s", PROMPT[: end + 1])])[0].row(0).copy() for end in range(len(PROMPT))]
        return torch.tensor(np.array(rows)).log_softmax(-1).numpy()
    with torch.inference_mode():
        logits = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)(torch.tensor([PROMPT])).logits
    return logits[0, :, : Vocabulary(str(path)).size].log_softmax(-1).numpy()


@pytest.mark.usual("split")
@pytest.mark.parametrize("setup", ["own", "split", "torch", "llama.cpp", "llama.cpp without batch invariance"])
@in_trio
async def test_prompt_logprobs_match_the_models_logits(setup, tmp_path):
    engine = "own" if setup == "split" else setup.split()[0]
    if engine == "llama.cpp":
        pytest.importorskip("xllamacpp")
        path = write_gguf(tmp_path / "model.gguf", fields={"llama.context_length": 512})
    else:
        path = write_folder(tmp_path / "model", max_position_embeddings=512)
    target, expected = str(path), reference_rows(path)
    testbed = LiveCluster.create(tmp_path)
    settings = {"target": target, "compute": Compute(engine, "cpu", 1, batch_invariant="without" not in setup)}
    async with AsyncExitStack() as stack:
        layers = "0:1" if setup == "split" else None
        node = await stack.enter_async_context(open_node(testbed.config(*STANDALONE_ROLES, layers=layers, **settings)))
        if layers:
            stage = testbed.config(Role.STAGE, layers="1:", peers=(str(node.address),), **settings)
            await stack.enter_async_context(open_node(stage))
            await until(lambda: bool(node.hello.models))
        server = await start_http(node)
        for _ in range(2):  # A cached prefix must not hide any position.
            status, _, body = await ask(server, "POST", PATH, {"prompt": [PROMPT], **HARNESS})
            assert status == 200, body
            found = body["choices"][0]["logprobs"]
            assert found["token_logprobs"][0] is None and found["top_logprobs"][0] is None
            tolerance = {"torch": 3e-4, "own": 0.01, "llama.cpp": 0.08}[engine]  # The last two round to 16 bits.
            right = [*expected[np.arange(len(PROMPT) - 1), PROMPT[1:]], expected[-1].max()]
            np.testing.assert_allclose(found["token_logprobs"][1:], right, atol=tolerance)
            best = [max(top.values()) for top in found["top_logprobs"][1:]]
            np.testing.assert_allclose(best, expected.max(axis=1), atol=tolerance)


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    model = write_scripted_model(tmp_path_factory.mktemp("scripted"), ["Hello", " there", " you"])
    with (
        http_server(tmp_path_factory.mktemp("node"), str(model)) as server,
        httpx.Client(base_url=server.address, timeout=120, trust_env=False) as client,
    ):
        yield client


def complete(client, **fields):
    response = client.post(PATH, json=HARNESS | fields)
    assert response.status_code == 200, response.text
    return response.json()


def test_each_position_is_computed_once_and_few_rows_at_a_time(client, monkeypatch):
    results = []
    run = VerifyExecutor.run
    monkeypatch.setattr(
        VerifyExecutor, "run", lambda self, work: results.append((work, run(self, work))) or results[-1][1]
    )
    body = complete(client, prompt=PROMPT, cache_salt="new")
    assert max(1 + len(item.tokens) for work, _ in results for item in work.score) <= 64
    assert sum(done.rows for _, done in results) == len(PROMPT)
    assert not any(work.prefill for work, _ in results)
    assert body["usage"]["prompt_tokens_details"]["cached_tokens"] == 0


def test_a_long_prompt_takes_several_sessions(client, monkeypatch):
    whole = complete(client, prompt=PROMPT)["choices"]
    monkeypatch.setattr(prompt_logprobs, "MAX_CONTINUATION", 40)
    assert complete(client, prompt=PROMPT)["choices"] == whole


@pytest.mark.parametrize(
    ("prompt", "fields", "text"),
    [("aHello there you", {}, ""), ("aHello there", {"stop": " you"}, ""), ("aHello there", {}, " you")],
    ids=["stop token", "stop string", "text"],
)
def test_the_last_entry_is_always_the_generated_token(client, prompt, fields, text):
    """The harness drops that entry, so without it a choice would lose its last token."""
    body = complete(client, prompt=prompt, **fields)
    (choice,) = body["choices"]
    assert choice["text"] == prompt + text
    assert {len(values) for values in choice["logprobs"].values()} == {body["usage"]["prompt_tokens"] + 1}
    assert choice["logprobs"]["text_offset"][-1] == len(prompt)
    at = choice["logprobs"]["tokens"].index(" there")
    assert choice["logprobs"]["text_offset"][at] == prompt.index(" there")


@pytest.mark.parametrize("logprobs", [None, 0, 2])
@pytest.mark.parametrize("prompt", ["a\n", [5]])
@pytest.mark.parametrize("max_tokens", [0, 9])
def test_a_stream_has_the_same_content(client, prompt, logprobs, max_tokens):
    fields = {"prompt": prompt, "logprobs": logprobs, "max_tokens": max_tokens}
    body = complete(client, **fields)
    (whole,) = body["choices"]
    parts = [chunk["choices"][0] for chunk in events(client.post(PATH, json=HARNESS | fields | {"stream": True}))]
    assert "".join(part["text"] for part in parts) == whole["text"]
    assert parts[-1]["finish_reason"] == whole["finish_reason"]
    assert (whole["logprobs"] is None) == (logprobs is None)
    for name, values in (whole["logprobs"] or {}).items():
        assert [value for part in parts for value in part["logprobs"][name] or ()] == (values or [])
        assert values is None or len(values) == body["usage"]["total_tokens"]
    if prompt == "a\n":
        assert whole["text"] == ("a\nHello there you" if max_tokens else "a\n")
    if not max_tokens:
        assert (body["usage"]["completion_tokens"], whole["finish_reason"]) == (0, "length")


def test_a_lost_session_continues_with_the_rest_of_its_text():
    contract = make_contract((64, bytes(32)), (1,), max_tokens=3, parameters=Parameters(continuation=(5, 6, 7)))
    for received, rest in (((5,), (6, 7)), ((5, 6, 7), (7,))):
        resumed = continuation_contract(contract, Started("m", bytes(32), ""), received, False)
        assert (*resumed.prompt, *parameters_of(resumed).continuation) == (1, 5, 6, 7)
        assert resumed.max_tokens == len(rest)


def test_each_prompt_is_scored_once_for_all_choices(client, monkeypatch):
    scored = []
    score = stream.score_prompt
    monkeypatch.setattr(
        stream, "score_prompt", lambda contract, opener: scored.append(contract.prompt) or score(contract, opener)
    )
    prompts = [PROMPT, PROMPT[::-1]]
    choices = complete(client, prompt=prompts, n=8)["choices"]
    assert sorted(scored) == sorted(map(tuple, prompts))
    for index, prompt in enumerate(prompts):
        (alone,) = complete(client, prompt=prompt)["choices"]
        assert [each["logprobs"] for each in choices[8 * index : 8 * index + 8]] == [alone["logprobs"]] * 8


def test_too_many_prompt_logprobs_are_rejected_before_any_is_computed(client, monkeypatch):
    monkeypatch.setattr(stream, "score_prompt", None)
    response = client.post(PATH, json=HARNESS | {"prompt": [PROMPT] * 400, "logprobs": 20})
    assert (response.status_code, response.json()["error"]["param"]) == (400, "logprobs")


def test_a_stream_counts_only_the_prompts_that_run_at_once(client, monkeypatch):
    monkeypatch.setattr(echo, "MAX_ECHO_ENTRIES", 8 * 3 * 4)
    body = HARNESS | {"prompt": [[5, 6, 7]] * 9}
    assert client.post(PATH, json=body).status_code == 400
    assert {chunk["choices"][0]["index"] for chunk in events(client.post(PATH, json=body | {"stream": True}))} == {
        *range(9)
    }
