"""Draft servers that exchange token ids, and the fallback to text."""

import json
from types import SimpleNamespace

import numpy as np
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from dsdplab.bench.llama_server import open_llama_server
from dsdplab.bench.random_models import write_tokenizer
from dsdpmodels.base import BadRequest, ExpandRequest
from dsdpmodels.files.models_store import locate
from dsdpmodels.files.tokens import Text, vocabulary
from dsdpmodels.http_client import MAX_RESPONSE_BYTES
from dsdpmodels.translate import ServerError, TranslatingDraft, _discovery, _server_draft
from dsdpmodels.translate._server_draft import TokenDraft, open_server_draft
from dsdpmodels.translate._token_apis import LlamaServerApi, SglangApi, VllmApi
from dsdpmodels.translate._vocabulary_check import check_vocabulary
from dsdpmodels.translate.server import RETRY_DELAY_S
from dsdproto.registry import Role
from reference_nodes.cli.main import main
from reference_nodes.config import NodeConfig
from reference_nodes.draft_models.local_files import is_here
from reference_nodes.node import open_node
from reference_nodes.runtime.offers import load_drafter
from reference_nodes.status import status_document
from tests.models.completion_server import server
from tests.models.random_folders import write_random_model
from tests.support.draft_servers import assert_matches_transformers
from tests.support.printed_commands import ROOT

CONTEXT = 32
PADDING_TOKEN = 10**6
TEXT_COMPLETION = {"choices": [{"text": "7"}]}
LOADING = (503, {"error": {"code": 503, "message": "Loading model", "type": "unavailable_error"}})


class MockServer:
    """Predicts that the last token id is followed by the next one, or less likely by itself."""

    def __init__(self, kind, folder):
        self.text = Text(folder)
        self.vocab_size = vocabulary(folder)[0]
        self.max_logprobs = 20
        self.swapped = {}
        self.routes = {"/detokenize": self.detokenize}
        if kind == "vllm":
            self.routes["/v1/models"] = {"data": [{"id": "m", "max_model_len": CONTEXT}]}
            self.path = "/v1/completions"
            self.routes[self.path] = self.vllm
        elif kind == "sglang":
            self.routes["/v1/models"] = {"data": [{"id": "m", "owned_by": "sglang", "max_model_len": CONTEXT}]}
            self.routes["/v1/completions"] = TEXT_COMPLETION
            self.path = "/generate"
            self.routes[self.path] = self.sglang
        else:
            self.routes["/props"] = {"total_slots": 2, "default_generation_settings": {"n_ctx": CONTEXT}}
            self.path = "/completion"
            self.routes[self.path] = self.llama

    def detokenize(self, body):
        text = self.text.whole([self.swapped.get(token, token) for token in body["tokens"]])
        if self.path == "/generate":
            return {"text": "" if body.get("skip_special_tokens", True) else text}
        return {"content" if "/props" in self.routes else "prompt": text}

    def top(self, prompt):
        return [(prompt[-1] + 1, -0.5), (prompt[-1], -2.0), (PADDING_TOKEN, -3.0), (0, -9999.0)]

    def llama(self, body):
        prompt = body["prompt"]
        if isinstance(prompt, str):
            return {"content": "7"}
        if isinstance(prompt[0], list):
            return [self.llama(body | {"prompt": each}) | {"index": i} for i, each in enumerate(prompt)][::-1]
        result = {"tokens": [body.get("logit_bias", self.top(prompt))[0][0]]}
        if self.max_logprobs:
            top = [{"id": token, "logprob": logprob} for token, logprob in self.top(prompt)]
            result["completion_probabilities"] = [{"top_logprobs": top}]
        return result

    def sglang(self, body):
        results = []
        for prompt in body["input_ids"]:
            meta_info = {}
            if body["return_logprob"] and self.max_logprobs:
                temperature = body["sampling_params"]["temperature"]
                top = [[logprob / temperature, token, None] for token, logprob in self.top(prompt)]
                meta_info["output_top_logprobs"] = [top[: body["top_logprobs_num"]]]
            results.append({"output_ids": [prompt[-1] + 1], "meta_info": meta_info})
        return results

    def vllm(self, body):
        if isinstance(body["prompt"], str):
            return TEXT_COMPLETION
        if body["logprobs"] > self.max_logprobs:
            return None
        choices = []
        for index, prompt in enumerate(body["prompt"]):
            top = {f"token_id:{token}": logprob for token, logprob in self.top(prompt)[: body["logprobs"] or 1]}
            choices.append({"index": index, "logprobs": {"top_logprobs": [top]}})
        return {"choices": choices[::-1]}

    def open(self):
        drafter = open_server_draft(self.url, self.text, self.vocab_size, print)
        self.requests.clear()
        return drafter


@pytest.fixture(params=["llama-server", "vllm", "sglang"])
def mock(request, tmp_path, monkeypatch):
    write_tokenizer(tmp_path)
    monkeypatch.setenv("DSDP_DRAFT_KEY", "secret")
    mock = MockServer(request.param, tmp_path)
    with server(mock.routes, key="secret", close=True) as (mock.url, mock.requests):
        yield mock


def candidate_ids(drafter, *prefixes):
    results = drafter.expand([ExpandRequest(key, prefix) for key, prefix in enumerate(prefixes)])
    return [row.ids.tolist() for (row,) in results]


def test_each_tree_node_gets_its_logprobs(mock):
    tree = ExpandRequest("a", [5], (10, 20, 30), (0, 0, 2), (3, 1))
    results = mock.open().expand([tree, ExpandRequest("b", np.array([40])), ExpandRequest("c", [50])])
    assert [[row.ids.tolist() for row in rows] for rows in results] == [[[30, 31], [10, 11]], [[40, 41]], [[50, 51]]]
    assert results[0][0].logits.tolist() == [-2.0, -0.5]
    batches = {
        "/completion": [[[5, 20, 30], [40]], [50], [5, 10]],
        "/v1/completions": [[[5, 20, 30], [5, 10], [40], [50]]],
        "/generate": [[[5, 20, 30], [5, 10], [40], [50]]],
    }
    assert [body.get("prompt") or body["input_ids"] for body in mock.requests] == batches[mock.path]


def test_server_without_logprobs_drafts_greedily(mock):
    mock.max_logprobs = 0
    assert candidate_ids(mock.open(), [5]) == [[6]]


def test_long_prompt_does_not_affect_other_sessions(mock):
    drafter = mock.open()
    assert drafter.max_context == CONTEXT
    assert candidate_ids(drafter, [5] * CONTEXT, [7] * (CONTEXT - 1)) == [[], [7, 8]]


def test_invalid_token_is_rejected(mock):
    with pytest.raises(BadRequest):
        candidate_ids(mock.open(), [mock.vocab_size])


def test_two_swapped_tokens_cause_fallback_to_text(mock, caplog):
    mock.swapped = {260: 261, 261: 260}
    assert isinstance(mock.open(), TranslatingDraft)
    assert "its token 260 is" in caplog.text


@pytest.mark.parametrize("response", [None, {}, {"content": "a" * MAX_RESPONSE_BYTES}], ids=["404", "empty", "huge"])
def test_unverifiable_vocabulary_causes_fallback_to_text(mock, response):
    mock.routes["/detokenize"] = response
    assert isinstance(mock.open(), TranslatingDraft)


def test_server_that_returns_no_ids_drafts_in_text(mock):
    choice = {"index": 0, "text": "7", "logprobs": {"top_logprobs": [{"7": -0.1}]}}
    mock.routes[mock.path] = {"content": "7", "choices": [choice]}
    assert candidate_ids(mock.open(), [5]) == [mock.text.encode("7")]


def test_failure_causes_backoff_and_a_new_vocabulary_check(mock, monkeypatch):
    now = 0.0
    monkeypatch.setattr(_server_draft, "time", SimpleNamespace(monotonic=lambda: now))
    drafter = mock.open()
    handler = mock.routes.pop(mock.path)
    assert candidate_ids(drafter, [5], [6]) == [[], []]
    mock.routes[mock.path] = handler
    assert candidate_ids(drafter, [5]) == [[]]
    assert len(mock.requests) == 1
    now += RETRY_DELAY_S
    mock.swapped = {260: 261}
    assert candidate_ids(drafter, [5]) == [[]]
    now += RETRY_DELAY_S
    mock.swapped = {}
    assert candidate_ids(drafter, [5]) == [[5, 6]]


@pytest.mark.parametrize("unknown", [{"error": "Unexpected endpoint or method."}, {}, [], {"status": "ok"}], ids=repr)
@pytest.mark.parametrize("mock", ["vllm"], indirect=True)
def test_status_200_for_unknown_paths_does_not_identify_a_server(mock, unknown):
    mock.routes.update(dict.fromkeys(["/props", "/api/version", "/detokenize", "/completion"], unknown))
    assert candidate_ids(mock.open(), [5]) == [mock.text.encode("7")]


@pytest.mark.parametrize(
    ("response", "message"),
    [
        ((401, {}), "DSDP_DRAFT_KEY"),
        ((400, {"error": "model name is missing"}), "model name is missing.*#MODEL"),
        ({"error": "No models loaded"}, "No models loaded"),
        ({"tokens": []}, "no completion"),
    ],
)
def test_server_that_cannot_draft_is_refused_at_startup(mock, response, message):
    mock.routes.update(dict.fromkeys([mock.path, "/v1/completions"], response))
    with pytest.raises(ServerError, match=message):
        mock.open()


def model_lists(kind, loaded):
    """Return the routes with which a server lists the models "70b" and "org/small", and reports those ``loaded``."""
    names = ["70b", "org/small"]
    cards = [{"id": name} for name in names]
    routes = {"/v1/models": {"data": cards}}
    for card in cards:
        if kind in ("llama-swap", "router"):
            card["status"] = {"value": "loaded" if card["id"] in loaded else "unloaded"}
        card["owned_by"] = {"router": "llamacpp", "older llama-swap": "llama-swap"}.get(kind, kind)
    if kind == "router":
        routes["/props"] = {"role": "router", "default_generation_settings": {"params": None, "n_ctx": 0}}
    elif kind == "ollama":
        routes["/api/version"] = {"version": "0.24.0"}
        routes["/api/tags"] = {"models": [{"name": name} for name in names]}
        routes["/api/ps"] = {"models": [{"name": name} for name in loaded]}
    elif kind == "lm-studio":
        states = [{"id": name, "type": "llm", "state": "loaded" if name in loaded else "not-loaded"} for name in names]
        cards.insert(0, {"id": "embed"})
        routes["/api/v0/models"] = {"data": [{"id": "embed", "type": "embeddings", "state": "loaded"}, *states]}
    elif kind.endswith("llama-swap"):
        routes["/api/version"] = {"version": "200", "commit": "abc1234", "build_date": "2026-01-01"}
        routes["/running"] = {"running": [{"model": name, "state": "ready"} for name in loaded]}
    return routes


@pytest.mark.parametrize("kind", ["llama-swap", "older llama-swap", "router", "lm-studio", "ollama"])
def test_model_is_named_or_loaded_but_never_guessed(kind):
    routes = model_lists(kind, ["org/small"])
    with server(routes) as (url, _):
        found = _discovery.discover(url)
        assert found.model == "org/small"
        assert found.kind == {"router": "llama-server", "ollama": "ollama"}.get(kind, "openai")
        assert _discovery.discover(f"{url}#70b").model == "70b"
        routes.update(model_lists(kind, []))
        with pytest.raises(ServerError, match=r"'70b', 'org/small'.*#MODEL"):
            _discovery.discover(url)


def test_vllm_with_adapters_defaults_to_its_base_model():
    with server(model_lists("vllm", [])) as (url, _):
        assert _discovery.discover(url).model == "70b"


def test_version_route_does_not_identify_ollama():
    with server(model_lists("other", []) | {"/api/version": {"version": "1"}}) as (url, _):
        assert _discovery.discover(f"{url}#70b").kind == "openai"


@pytest.mark.parametrize("kind", ["llama-swap", "router"])
def test_llama_server_behind_a_proxy_is_awaited_and_uses_token_ids(kind, tmp_path, monkeypatch):
    write_tokenizer(tmp_path)
    mock = MockServer("llama-server", tmp_path)
    prefix = "/upstream/org/small" if kind == "llama-swap" else ""
    props = f"{prefix}/props" if prefix else "/props?model=org/small"
    routes = {prefix + path: route for path, route in mock.routes.items()}
    routes |= model_lists(kind, ["org/small"]) | {props: LOADING}
    clock = SimpleNamespace(monotonic=lambda: 0, sleep=lambda seconds: routes.update({props: mock.routes["/props"]}))
    monkeypatch.setattr(_discovery, "time", clock)
    with server(routes, close=True) as (mock.url, mock.requests):
        drafter = mock.open()
        assert candidate_ids(drafter, [5]) == [[5, 6]]
    assert drafter.max_context == CONTEXT
    assert [body["model"] for body in mock.requests] == ["org/small"]


@pytest.mark.parametrize("stage", ["discovery", "vocabulary", "draft"])
def test_loading_server_is_awaited_and_keeps_its_logprobs(mock, stage, monkeypatch, capsys):
    loaded = dict(mock.routes)
    paths = {"discovery": loaded, "vocabulary": ["/detokenize"], "draft": [mock.path]}[stage]
    mock.routes.setdefault("/v1/models", {"data": [{"id": "m", "owned_by": "llamacpp"}]})
    mock.routes.update(dict.fromkeys(paths, LOADING))
    clock = SimpleNamespace(monotonic=lambda: 0, sleep=lambda seconds: mock.routes.update(loaded))
    monkeypatch.setattr(_discovery, "time", clock)
    assert candidate_ids(mock.open(), [5]) == [[5, 6]]
    assert "Loading model" in capsys.readouterr().out


def test_waiting_for_a_server_has_a_limit(mock, monkeypatch):
    monkeypatch.setattr(_discovery, "LOADING_TIMEOUT_S", 0)
    mock.routes[mock.path] = LOADING
    with pytest.raises(ServerError, match="not ready after"):
        mock.open()


@pytest.mark.parametrize("swapped", [{}, {260: 261}], ids=["token ids", "text"])
@pytest.mark.parametrize("mock", ["llama-server"], indirect=True)
def test_status_shows_a_failure_without_its_body_until_recovery(mock, swapped, tmp_path, monkeypatch):
    monkeypatch.setattr(_server_draft, "RETRY_DELAY_S", 0)
    monkeypatch.setattr("dsdpmodels.translate.server.RETRY_DELAY_S", 0)
    mock.swapped = swapped
    model = write_random_model("llama", tmp_path / "model")
    config = NodeConfig(roles=(Role.DRAFTER,), target=str(model), draft=mock.url, plain_loopback=True)

    async def run():
        async with open_node(config) as node:
            drafter = node.loaded[Role.DRAFTER].backend
            assert isinstance(drafter, TranslatingDraft if swapped else TokenDraft)
            mock.routes[mock.path] = (500, {"error": "cannot parse a private prompt"})
            candidate_ids(drafter, [5])
            (notice,) = status_document(node)["notices"]
            assert notice["code"] == "draft-server-failing"
            assert notice["text"].endswith("/completion returned 500.")
            mock.routes[mock.path] = mock.llama
            candidate_ids(drafter, [5])
            assert status_document(node)["notices"] == []

    trio.run(run)


def test_vocabulary_check_allows_space_cleanup_and_reaches_the_last_token():
    folder = ROOT / "dsdpmodels" / "shipped" / "smollm2-135m-instruct"
    text = Text(folder)
    size = vocabulary(folder)[0]

    def detokenize(tokens):
        return text.whole([min(token, size - 2) for token in tokens]).replace(" .", ".").replace(" ,", ",")

    with pytest.raises(ValueError, match=f"its token {size - 1} is"):
        check_vocabulary(detokenize, text, size)


SCALARS = st.none() | st.booleans() | st.integers() | st.just(10**400) | st.floats() | st.text(max_size=3)
VALUES = SCALARS | st.lists(SCALARS, max_size=2) | st.just({})


@given(token=VALUES, logprob=VALUES, rng=st.randoms(use_true_random=True))
def test_malformed_responses_give_valid_rows_or_value_error(token, logprob, rng):
    def corrupt(value):
        if rng.random() < 0.08:
            return token
        if isinstance(value, dict):
            return {key: corrupt(each) for key, each in value.items()}
        return list(map(corrupt, value)) if isinstance(value, list) else value

    response = {
        "completion_probabilities": [{"top_logprobs": [{"id": token, "logprob": logprob}]}],
        "choices": [{"index": 0, "logprobs": {"top_logprobs": [{f"token_id:{token}": logprob}]}}],
    }
    batch = [{"meta_info": {"output_top_logprobs": [[[logprob, token, None]]]}}]
    client = SimpleNamespace(request=lambda path, body: corrupt(batch if path == "/generate" else response))
    for api in (LlamaServerApi(client, {}, 1, 0), VllmApi(client, {}), SglangApi(client, {})):
        try:
            ((row,),) = api.predict([[[1]]], 5)
        except ValueError:
            continue
        assert all(type(key) is int and key >= 0 and np.isfinite(np.float32(value)) for key, value in row.items())


@pytest.mark.slow
def test_llama_server_matches_transformers(tmp_path):
    pytest.importorskip("xllamacpp")
    model = write_random_model("llama", tmp_path / "model")
    with open_llama_server(locate(str(model)), chats=2, context=256, threads=1) as url:
        assert_matches_transformers(url, model, top_k=40, seed=1)


@pytest.mark.slow
def test_llama_server_vocabulary_check_with_sentencepiece(tmp_path):
    xllamacpp = pytest.importorskip("xllamacpp")
    from tests.models.tokenizer_files import byte_level_file, sentence_piece_file

    served = str(sentence_piece_file(tmp_path / "served.gguf"))
    other = str(byte_level_file(tmp_path / "other.gguf", "llama-bpe"))
    params = xllamacpp.CommonParams()
    params.model.path = served
    params.hostnames = ["127.0.0.1"]
    params.port = 0
    params.cpuparams.n_threads = params.cpuparams_batch.n_threads = 1
    running = xllamacpp.Server(params)
    assert isinstance(load_drafter(running.listening_address, served).backend, TokenDraft)
    assert isinstance(load_drafter(running.listening_address, other).backend, TranslatingDraft)


@pytest.mark.campaign
@pytest.mark.model
def test_llama_server_keeps_the_acceptance_rate_and_the_text(capsys):
    pytest.importorskip("xllamacpp")
    if not is_here("smollm2-1.7b"):
        pytest.skip("needs `dsdp pull smollm2-1.7b`")
    assert main(["bench", "draft-server", "--rounds", "3", "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["identical"]
    assert report["server_over_node"] >= 0.9
