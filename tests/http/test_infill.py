"""Code completion: `suffix` in OpenAI's and Ollama's API, and llama-server's native API."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import ollama
import openai
import pytest

from reference_nodes.http.apis.llama_server import MAX_TOKENS
from reference_nodes.request_error import RequestError
from reference_nodes.text.prompt.infill import FAMILIES, infill_prompt
from reference_nodes.text.request import Infill
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.families import Family, ScriptedModel, serve_scripted_model, write_family

CODER = Family("", "", special="<|fim_prefix|> <|fim_suffix|> <|fim_middle|> <|file_sep|> <|fim_pad|>")
PREFIX, SUFFIX = "def add(a, b):\n    ", "\n\nprint(add(1, 2))"
PROMPT = f"<|fim_prefix|>{PREFIX}<|fim_suffix|>{SUFFIX}<|fim_middle|>"


@pytest.fixture(scope="module")
def coder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScriptedModel]:
    with serve_scripted_model(tmp_path_factory.mktemp("coder"), CODER) as model:
        yield model


def infill(coder: ScriptedModel, **more: Any) -> httpx.Response:
    body = {"input_prefix": PREFIX[:-2], "prompt": PREFIX[-2:], "input_suffix": SUFFIX, **more}
    return httpx.post(f"{coder.side.address}/infill", json=body, timeout=120)


def test_each_api_infills_until_the_model_stops(coder: ScriptedModel) -> None:
    coder.set_response("return a + b<|file_sep|>other.py")
    client, fields = openai.OpenAI(base_url=coder.side.api, api_key="none"), {"prompt": PREFIX, "suffix": SUFFIX}
    other = ollama.Client(host=coder.side.address)
    for ask in (
        lambda: client.completions.create(model="m", max_tokens=99, **fields).choices[0].text,
        lambda: other.generate("m", **fields).response,
        lambda: infill(coder).json()["content"],
    ):
        assert (ask(), coder.vocabulary.whole(coder.target.prompt)) == ("return a + b", PROMPT)
    assert "insert" in (other.show("m").capabilities or ())


@pytest.mark.parametrize("stream", [False, True])
def test_the_request_of_an_editor(coder: ScriptedModel, stream: bool) -> None:
    coder.set_response("c = a + b\n\n    return c\n\ndef other():<|fim_pad|>")
    answer = infill(
        coder, input_extra=[{"filename": "a.py", "text": "A = 1\n", "time": 7}], n_predict=128, n_indent=4, stop=[],
        top_k=40, top_p=0.9, samplers=["top_k", "top_p", "infill"], cache_prompt=True, t_max_prompt_ms=500,
        t_max_predict_ms=600_000, response_fields=["content"], stream=stream,
    )  # fmt: skip
    events = [json.loads(line.removeprefix("data: ")) for line in answer.text.split("\n") if line]
    assert "".join(event["content"] for event in events) == "c = a + b\n\n    return c\n\n"
    assert [event["stop"] for event in events] == [False] * (len(events) - 1) + [True] and (len(events) > 1) == stream
    assert events[-1]["stop_type"] == "limit"
    assert answer.headers["dsdp-ignored"] == "t_max_prompt_ms, samplers%3Ainfill, input_extra%5B0%5D.time"
    assert coder.vocabulary.whole(coder.target.prompt) == f"<|file_sep|>a.py\nA = 1\n<|file_sep|>\n{PROMPT}"


def test_the_default_fields_of_llama_vim_and_llama_vscode(coder: ScriptedModel) -> None:
    coder.set_response("a + b<|fim_pad|>")
    vim = infill(coder, model="", id_slot=0, response_fields=["content", "timings/predicted_n"]).json()
    assert (vim["content"], vim["timings/predicted_n"]) == ("a + b", vim["tokens_predicted"])
    answer = infill(coder, n_cmpl=1, model="google/gemini-2.5-flash").json()
    assert (answer["content"], answer["generation_settings"]) == ("a + b", {"n_ctx": 4096})
    assert [each["content"] for each in infill(coder, n_cmpl=3).json()] == ["a + b"] * 3
    assert infill(coder, model="other").status_code == 404
    assert infill(coder, n_cmpl=0).json()["error"]["param"] == "n_cmpl"


def test_late_completion_ends_at_newline_and_prefill_returns_none(coder: ScriptedModel) -> None:
    coder.set_response("c = a + b\n    return c<|fim_pad|>")
    assert infill(coder, t_max_predict_ms=1e-9).json()["content"] == "c = a + b\n"
    assert infill(coder, n_predict=0).json()["content"] == ""


def post(coder, path, **body):
    return httpx.post(coder.side.address + path, json=body, timeout=120)


def test_continue_streams_from_completion(coder):
    coder.set_response("return a + b <|fim_pad|>more")
    response = post(coder, "/completion", prompt=PROMPT, stream=True, n_predict=4096, mirostat=0, stop=["<|fim_pad|>"])
    events = [json.loads(line.removeprefix("data: ")) for line in response.text.split("\n") if line]
    assert "".join(event["content"] for event in events) == "return a + b "
    assert events[-1]["stop_type"] == "word"
    assert coder.target.prompt == post(coder, "/tokenize", content=PROMPT, add_special=True).json()["tokens"]


@pytest.mark.parametrize("add_special", [False, True])
@pytest.mark.parametrize("parse_special", [False, True])
def test_detokenize_inverts_tokenize(coder, add_special, parse_special):
    for text in ("", " 日本\n", PROMPT):
        tokens = post(coder, "/tokenize", content=text, add_special=add_special, parse_special=parse_special).json()
        assert post(coder, "/detokenize", **tokens).json() == {"content": text}
    assert (coder.vocabulary.id_of("<|fim_prefix|>") in tokens["tokens"]) == parse_special


def test_partial_characters_are_returned_as_bytes(coder):
    tokens = post(coder, "/tokenize", content="aé", with_pieces=True).json()["tokens"]
    assert [token["piece"] for token in tokens] == ["a", [0xC3], [0xA9]]


def test_tokenizer_errors_name_the_field(coder):
    assert post(coder, "/detokenize", tokens=[0, coder.vocabulary.size]).json()["error"]["param"] == "tokens[1]"
    assert post(coder, "/tokenize", content="a" * (MAX_TOKENS + 1)).json()["error"]["param"] == "content"
    assert post(coder, "/tokenize", content="a", model="other").status_code == 404


def test_props_has_the_context_length(coder):
    props = httpx.get(f"{coder.side.address}/props", timeout=120).json()
    assert (props["model_alias"], props["default_generation_settings"]["n_ctx"]) == ("m", 4096)


@pytest.mark.parametrize("marks", FAMILIES, ids=lambda marks: marks.prefix)
def test_each_family_has_its_order_and_its_tokens_in_code_stay_text(tmp_path: Path, marks: Any) -> None:
    vocabulary = Vocabulary(write_family(tmp_path / "m", Family("", "", special=" ".join(marks[:3]))))
    tokens = infill_prompt(vocabulary, f"a{marks.suffix}", Infill("z", (("f", "x"),)), 999)
    before, after = f"{marks.prefix}a{marks.suffix}", f"{marks.suffix}z"
    assert vocabulary.whole(tokens) == "x\n\n" + (before + after + marks.middle if marks.middle else after + before)
    assert tokens.count(vocabulary.id_of(marks.suffix) or -1) == 1


def test_a_model_without_the_tokens_is_refused_by_name(tmp_path: Path) -> None:
    with pytest.raises(RequestError, match="m has no tokens for fill-in-the-middle") as caught:
        infill_prompt(Vocabulary(write_family(tmp_path / "m", Family("", ""))), "a", Infill("z"), 999)
    assert caught.value.param == "suffix"
