"""Drafting through text, from a model with another vocabulary or from an existing inference server."""

from __future__ import annotations

import json
from collections.abc import Hashable, Sequence
from importlib import resources
from pathlib import Path

import pytest

from dsdpmodels.base import ExpandRequest
from dsdpmodels.files.models_store import ModelError, ModelFiles, locate
from dsdpmodels.files.tokens import Text, vocabulary
from dsdpmodels.translate import ServerError, TranslatingDraft, connect
from reference_nodes.runtime.offers import load_drafter
from tests.models.completion_server import server

SAMPLE_TEXT = (
    "The old lighthouse keeper counted 1,204 steps every morning. He'd never missed one; not in rain, not in snow.\n"
    "- First he wound the clock,\n- then he wrote: 'All is well.' — and so it was, déjà vu included."
)


class MockTextCompleter:
    """A mock text completion backend that continues any prefix of a fixed text, at four characters per token."""

    name, max_context = "knows", 4096

    def __init__(self, full_text: str) -> None:
        self.full_text, self.calls, self.released = full_text, 0, 0

    def write(self, key: Hashable, text: str, tokens: int) -> str:
        self.calls += 1
        return self.full_text[len(text) :][: 4 * tokens] if self.full_text.startswith(text) else ""

    def release(self, key: Hashable) -> None:
        self.released += 1


@pytest.fixture(scope="module")
def directory() -> Path:
    """The directory of the bundled tokenizer."""
    return Path(str(resources.files("dsdpmodels") / "shipped" / "smollm2-135m-instruct"))


def draft_ids(drafter: TranslatingDraft, ids: Sequence[int], nodes: tuple[int, ...] = (0,)) -> list[list[int]]:
    """Return the candidate token ids at each tree node. Node 0 is the end of the prefix ``ids``."""
    (found,) = drafter.expand([ExpandRequest("s", ids, nodes=nodes)])
    return [[] if each.ids is None else each.ids.tolist() for each in found]


def test_drafted_text_becomes_target_tokens(directory: Path) -> None:
    text, completer = Text(directory), MockTextCompleter(SAMPLE_TEXT)
    drafter = TranslatingDraft(completer, text, vocabulary(directory)[0])
    ids = text.encode(SAMPLE_TEXT)
    hits = sum(draft_ids(drafter, ids[:end]) == [[ids[end]]] for end in range(1, len(ids)))
    assert hits >= 0.9 * (len(ids) - 1)  # a draft that stops mid-word ends in a different token
    assert completer.calls <= len(ids) / 3
    drafter.release("s")
    drafter.release("s")
    assert completer.released == 1


def test_tree_is_followed_and_unknown_text_gets_no_draft(directory: Path) -> None:
    text = Text(directory)
    drafter = TranslatingDraft(MockTextCompleter(SAMPLE_TEXT), text, vocabulary(directory)[0])
    ids = text.encode(SAMPLE_TEXT)
    (found,) = drafter.expand([ExpandRequest("s", ids[:4], ids[4:6], (0, 1), (0, 1, 2))])
    assert [each.ids.tolist() for each in found if each.ids is not None] == [[ids[4]], [ids[5]], [ids[6]]]
    assert draft_ids(drafter, text.encode("Something else")) == [[]]


# ---------------------------------------------------------------- servers


PROPS = {"default_generation_settings": {}}
VERSION = {"version": "0.24.0"}
KINDS = {
    "llama-server": ({"/props": PROPS, "/completion": {"content": " on"}}, "", "n_predict"),
    "OpenAI's API": (
        {"/v1/models": {"data": [{"id": "m"}]}, "/v1/completions": {"choices": [{"text": " on"}]}}, "", "max_tokens"
    ),
    "Ollama": ({"/api/version": VERSION, "/api/generate": {"response": " on"}}, "#m", "options"),
}  # fmt: skip


@pytest.mark.parametrize("kind", KINDS)
def test_servers_continue_text(kind: str) -> None:
    routes, model, length = KINDS[kind]
    with server(routes) as (address, requests):
        completer = connect(address + model)
        assert completer.write("s", "and so", 5) == " on"
        (body,) = requests
        assert body["prompt"] == "and so" and (body[length] == 5 or body[length]["num_predict"] == 5)
        assert body.get("model") == (None if kind == "llama-server" else "m")


@pytest.mark.parametrize("kind", KINDS)
def test_reconnects_after_the_server_closes_an_idle_connection(kind: str) -> None:
    routes, model, _ = KINDS[kind]
    with server(routes, close=True) as (address, requests):
        completer = connect(address + model)
        assert [completer.write("s", "and so", 5) for _ in range(3)] == [" on"] * 3
        assert requests == [requests[0]] * 3


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("suffix", ["/v1", "/v1/"])
def test_base_url_may_end_in_v1(kind: str, suffix: str) -> None:
    routes, model, _ = KINDS[kind]
    with server(routes) as (address, _):
        assert connect(address + suffix + model).write("s", "and so", 5) == " on"


@pytest.mark.parametrize("choices", [7, "text", {"text": "a"}, [None], ["a"], [{"text": 7}], []], ids=repr)
def test_malformed_choices_give_no_draft(choices: object) -> None:
    with server({"/v1/models": {"data": [{"id": "m"}]}, "/v1/completions": {"choices": choices}}) as (address, _):
        assert connect(address).write("s", "and so", 5) == ""


def test_server_gets_its_key_and_reasoning_is_disabled(monkeypatch: pytest.MonkeyPatch) -> None:
    routes, model, _ = KINDS["Ollama"]
    monkeypatch.setenv("DSDP_DRAFT_KEY", "secret")
    with server(routes, key="secret") as (address, requests):
        assert connect(address + model).write("s", "and so", 5) == " on"
        assert requests[0]["think"] is False
        monkeypatch.delenv("DSDP_DRAFT_KEY")
        with pytest.raises(ServerError, match=r"401.*set DSDP_DRAFT_KEY"):
            connect(address + model)


def test_a_server_that_fails_is_left_alone_for_a_while(caplog: pytest.LogCaptureFixture) -> None:
    with server({"/props": PROPS}) as (address, requests):
        completer = connect(address)
        assert [completer.write("s", "a", 5) for _ in range(3)] == ["", "", ""]
        assert len(requests) == 1 and "404" in caplog.text


def test_invalid_server_is_reported_at_startup(directory: Path) -> None:
    with server({}) as (address, _):
        with pytest.raises(ServerError, match=r"does not respond as llama-server.*is it running"):
            connect(address)
        with pytest.raises(ModelError, match="a target model that has a tokenizer"):
            load_drafter(address, "tm-1:v=512,s=7")
    with server({"/api/version": VERSION}) as (address, _), pytest.raises(ServerError, match="name one"):
        connect(address)


@pytest.mark.slow
@pytest.mark.model
def test_a_model_of_another_vocabulary_drafts(tmp_path: Path) -> None:
    """SmolLM2 drafts for itself with one token renamed. Drafts use the target's ids, and mostly match its output."""
    from dsdpmodels.base import TreeRequest
    from dsdpmodels.loading import load_target

    files = locate("smollm2")
    assert isinstance(files, ModelFiles) and files.path is not None
    other = tmp_path / "other"
    other.mkdir()
    for path in files.path.iterdir():
        if path.name != "tokenizer.json":
            (other / path.name).symlink_to(path)
    tokenizer = json.loads((files.path / "tokenizer.json").read_text("utf-8"))
    renamed = tokenizer["added_tokens"][-1]["content"]
    tokenizer["added_tokens"][-1]["content"] = "<|renamed|>"
    tokenizer["model"]["vocab"]["<|renamed|>"] = tokenizer["model"]["vocab"].pop(renamed)
    (other / "tokenizer.json").write_text(json.dumps(tokenizer), "utf-8")
    drafter = load_drafter(str(other), "smollm2")
    assert drafter.offer.vocabulary_digest == vocabulary(files.path)[1] != vocabulary(other)[1]
    target, text = load_target(files), Text(files.path)
    ids = text.encode_chat([{"role": "user", "content": "Count from one to ten in words."}])
    hits, steps = 0, 24
    for _ in range(steps):
        (rows,) = target.score([TreeRequest("s", ids)])
        token = int(rows.row(0).argmax())
        (found,) = drafter.backend.expand([ExpandRequest("s", ids)])
        hits += found[0].ids is not None and found[0].ids[found[0].logits.argmax()] == token
        ids.append(token)
    assert hits >= 0.7 * steps


@pytest.mark.slow
@pytest.mark.model
def test_a_real_llama_server_drafts(tmp_path: Path) -> None:
    xllamacpp = pytest.importorskip("xllamacpp")
    from dsdpmodels.files._gguf.export import write_gguf
    from dsdpmodels.files.hf_files import read_config, read_weights

    files = locate("smollm2")
    assert files.path is not None
    write_gguf(tmp_path / "model.gguf", read_config(files.path), read_weights(files.path), files.path, "Q4_0")
    params = xllamacpp.CommonParams()
    params.model.path = str(tmp_path / "model.gguf")
    params.hostnames, params.port = ["127.0.0.1"], 0
    params.n_ctx, params.n_parallel, params.verbosity, params.n_threads_http = 1024, 1, 0, 1
    running = xllamacpp.Server(params)
    drafter = load_drafter(running.listening_address, "smollm2")
    text = Text(files.path)
    ids = text.encode("One, two, three, four, five, six, seven,")
    ((row,),) = drafter.backend.expand([ExpandRequest("s", ids)])
    assert row.ids is not None and len(row.ids) == 40
    assert text.decode([row.ids[row.logits.argmax()]]) == " eight"
    in_text = TranslatingDraft(connect(running.listening_address), text, drafter.backend.vocab_size)
    assert text.decode(draft_ids(in_text, ids)[0]).strip() == "eight"
