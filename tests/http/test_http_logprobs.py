"""Logprobs requested with the official OpenAI client, checked against the target's logits."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import openai
import pytest

from dsdpmodels.base import TreeRequest
from dsdpmodels.loading import load_target
from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.completion.request import read_chat, read_completion
from reference_nodes.text.parsing.output_decoder import OutputDecoder
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.http_node import http_server
from tests.support.tiny_hf import write_folder

pytestmark = pytest.mark.filterwarnings("ignore:deprecated")  # OpenAI has deprecated /v1/completions
MESSAGES: Any = [{"role": "user", "content": "Say anything."}]
COMMON: Any = {"model": "", "temperature": 1.3, "seed": 5, "max_tokens": 24}


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model with random weights, whose output includes partial UTF-8 characters."""
    return write_folder(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def client(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[openai.OpenAI]:
    with http_server(tmp_path_factory.mktemp("home"), str(model)) as server:
        yield openai.OpenAI(base_url=server.api, api_key="none", max_retries=0, timeout=60)


def log_softmax(row: np.ndarray) -> np.ndarray:
    wide = row.astype(np.float64) - float(row.max())
    return wide - math.log(np.exp(wide).sum())


def test_logprobs_match_target_logits(client: openai.OpenAI, model: Path) -> None:
    name = client.models.list().data[0].id
    request: Any = {**COMMON, "model": name, "messages": MESSAGES, "logprobs": True, "top_logprobs": 5}
    choice = client.chat.completions.create(**request).choices[0]
    assert choice.logprobs is not None and choice.logprobs.content
    vocabulary = Vocabulary(str(model))
    target = load_target(vocabulary.files)
    token_bytes = [vocabulary.bytes_of(token) for token in range(vocabulary.size)]
    text = vocabulary.encode_chat(MESSAGES)
    for entry in choice.logprobs.content:
        exact = log_softmax(target.score([TreeRequest("s", text)])[0].row(0))
        order = np.argsort(-exact, kind="stable")[:5]
        assert entry.bytes is not None and entry.token == bytes(entry.bytes).decode(errors="replace")
        text.append(token_bytes.index(bytes(entry.bytes)))
        assert entry.logprob == pytest.approx(exact[text[-1]], abs=2e-4)
        assert [one.logprob for one in entry.top_logprobs] == pytest.approx(exact[order], abs=2e-4)
        assert [bytes(one.bytes or ()) for one in entry.top_logprobs] == [token_bytes[token] for token in order]
    assert len(choice.logprobs.content) > 15

    streamed: list[Any] = []
    deltas = []
    for chunk in client.chat.completions.create(**request, stream=True):
        (part,) = chunk.choices
        if part.delta.content:
            assert part.logprobs is not None
            deltas.append(part.delta.content)
        streamed += (part.logprobs and part.logprobs.content) or []
    assert streamed == choice.logprobs.content and "".join(deltas) == choice.message.content


def test_completions_return_logprobs(client: openai.OpenAI) -> None:
    name = client.models.list().data[0].id
    request: Any = {**COMMON, "model": name, "prompt": "Say anything."}
    choice = client.completions.create(**request, logprobs=2).choices[0]
    found = choice.logprobs
    assert found is not None and found.tokens and found.token_logprobs and found.top_logprobs and found.text_offset
    assert len(found.tokens) == len(found.token_logprobs) == len(found.top_logprobs) == len(found.text_offset)
    for token, logprob, top in zip(found.tokens, found.token_logprobs, found.top_logprobs):
        assert top[token] == logprob and 2 <= len(top) <= 3
    for (token, begin), (_, end) in pairwise(zip(found.tokens, found.text_offset)):
        assert token.startswith("bytes:") or choice.text[begin:end] in ("", token) or "\ufffd" in choice.text[begin:end]
    bare = client.completions.create(**request, logprobs=0).choices[0].logprobs
    assert bare is not None and bare.token_logprobs == found.token_logprobs and bare.top_logprobs is None
    assert client.completions.create(**request).choices[0].logprobs is None
    both = client.completions.create(**request, logprobs=2, n=2).choices
    assert both[0].logprobs == found != both[1].logprobs


def test_unavailable_logprobs_are_rejected(client: openai.OpenAI) -> None:
    request: Any = {**COMMON, "model": client.models.list().data[0].id, "messages": MESSAGES, "logprobs": True}
    with pytest.raises(openai.BadRequestError) as caught:
        client.chat.completions.create(**request, extra_body={"commit": "quorum"})
    assert caught.value.param == "logprobs"


@pytest.mark.parametrize(
    ("fields", "count"),
    [
        ({}, None),
        ({"logprobs": False, "top_logprobs": 0}, None),
        ({"logprobs": True}, 0),
        ({"logprobs": True, "top_logprobs": 20}, 20),
        ({"n_probs": 3}, 3),
        ({"n_probs": 0}, None),
    ],
)
def test_chat_logprobs_fields(fields: dict[str, Any], count: int | None) -> None:
    assert read_chat({"messages": MESSAGES, **fields}, logprobs=True).logprobs == count


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"top_logprobs": 2}, "top_logprobs"),
        ({"logprobs": True, "top_logprobs": 21}, "top_logprobs"),
        ({"logprobs": True, "top_logprobs": -1}, "top_logprobs"),
        ({"logprobs": True, "top_logprobs": 2, "n_probs": 3}, "n_probs"),
        ({"n_probs": 21}, "n_probs"),
        ({"logprobs": 5}, "logprobs"),
    ],
)
def test_invalid_logprobs_field_is_named(fields: dict[str, Any], param: str) -> None:
    with pytest.raises(ApiError) as caught:
        read_chat({"messages": MESSAGES, **fields}, logprobs=True)
    assert (caught.value.status, caught.value.param) == (400, param)


def test_completion_logprobs_fields() -> None:
    for value, count in ((None, None), (False, None), (0, 0), (5, 5)):
        assert read_completion({"prompt": "x", "logprobs": value}, logprobs=True).logprobs == count
    for wrong in (True, 21, -1):
        with pytest.raises(ApiError, match="logprobs"):
            read_completion({"prompt": "x", "logprobs": wrong}, logprobs=True)


def test_stop_string_tokens_get_no_text_offset() -> None:
    class Letters:
        def push(self, ids: Any) -> str:
            return "".join("" if token == 9 else "ab-"[token] for token in ids)

        def finish(self) -> str:
            return ""

    decoder = OutputDecoder(Letters(), ["--"])
    assert [text for text, _ in decoder.push([0, 9, 2])] == ["a"] and decoder.places == [0]
    assert [text for text, _ in decoder.push([1])] == ["-", "b"] and decoder.places == [0, 1, 1, 2]
    assert decoder.push([2, 2, 0]) == decoder.finish() == [] and len(decoder.places) == 4
