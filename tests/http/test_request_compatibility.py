"""Requests that each API's original server accepts are accepted here, and anything ignored is reported."""

from __future__ import annotations

import gc
import json
import threading
from collections.abc import Iterator
from typing import Any

import anthropic
import httpx
import pytest
import trio
import trio.testing

from dsdpmodels.grammar._workers import WorkerMatcher
from reference_nodes.http import HttpSide, app
from reference_nodes.http.apis.anthropic import Messages
from reference_nodes.http.completion.endpoint import MAX_NAMED
from reference_nodes.http.completion.request import read_chat
from reference_nodes.request_error import RequestError
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.prompt.build import build_prompt, length_of
from reference_nodes.text.thread_pools import THREADS, Pool, run_in_pool
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.http_node import CONTEXT_LENGTH, http_server, write_tool_model

HELLO = {"role": "user", "content": "hello"}
SYSTEM = {"role": "system", "content": "be kind"}
LONG_HISTORY = [{"role": role, "content": "the hello " * 40} for _ in range(30) for role in ("user", "assistant")]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(write_tool_model(tmp_path_factory.mktemp("ordinary") / "parrot", ["Hello", " there"]))


@pytest.fixture(scope="module")
def server(model: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpSide]:
    with http_server(tmp_path_factory.mktemp("testbed"), model, api_key="k") as running:
        yield running


@pytest.fixture(scope="module")
def client(server: HttpSide) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=server.address, headers={"X-Api-Key": "k"}, timeout=120, trust_env=False) as client:
        yield client


# ---------------------------------------------------------------- a chat that has outgrown the context


@pytest.mark.parametrize(
    ("path", "body", "off"),
    [
        ("/api/chat", {"messages": [*LONG_HISTORY, HELLO], "options": {"num_predict": 1}}, {"truncate": False}),
        ("/v1/responses", {"input": [*LONG_HISTORY, HELLO], "truncation": "auto", "max_output_tokens": 1},
         {"truncation": None}),
        ("/v1/chat/completions", {"messages": [*LONG_HISTORY, HELLO], "truncation": "auto", "max_tokens": 1, "n": 2},
         {"truncation": "disabled"}),
    ],
)  # fmt: skip
def test_old_turns_are_dropped_when_allowed(client: httpx.Client, path: str, body: Any, off: Any) -> None:
    answer = client.post(path, json=body)
    assert answer.status_code == 200 and 0 < int(answer.headers["dsdp-truncated"]) < len(LONG_HISTORY)
    refusal = client.post(path, json=body | off)
    assert refusal.status_code == 400 and f"holds {CONTEXT_LENGTH}" in refusal.text


@pytest.mark.parametrize("context", [70, 200, 333, 700])
@pytest.mark.parametrize("max_tokens", [None, 5])
def test_truncation_keeps_whole_turns_and_leaves_room_for_the_response(
    model: str, context: int, max_tokens: int | None
) -> None:
    call = {"role": "assistant", "tool_calls": [{"id": "a", "function": {"name": "f", "arguments": "{}"}}]}
    turn = [HELLO, {"role": "assistant", "content": "so"}]
    history = [SYSTEM, HELLO, call, {"role": "tool", "content": "rain"}, *turn * 40, HELLO]
    target = Target("parrot", Vocabulary(model), context, True)
    tokens, left_out, _ = build_prompt(
        target, read_chat({"messages": history, "truncation": "auto", "max_tokens": max_tokens})
    )
    kept = read_chat({"messages": [SYSTEM, *history[1 + left_out :]]})
    assert kept.messages[1]["role"] == "user" and build_prompt(target, kept) == (tokens, 0, ())
    limit = context - (max_tokens or context // 4)
    assert limit // 4 <= len(tokens) <= limit


def test_fitting_chat_is_kept_and_oversized_last_turn_is_rejected(model: str) -> None:
    request = read_chat(
        {"messages": [HELLO, {"role": "assistant", "content": "so"}, LONG_HISTORY[0]], "truncation": "auto"}
    )
    length = length_of(Target("parrot", Vocabulary(model), CONTEXT_LENGTH, True), request)
    assert build_prompt(Target("parrot", Vocabulary(model), length + 1, True), request).left_out == 0
    assert build_prompt(Target("parrot", Vocabulary(model), length, True), request).left_out == 2
    with pytest.raises(RequestError, match="holds 50"):
        build_prompt(Target("parrot", Vocabulary(model), 50, True), request)


def test_count_tokens_accepts_overlong_chats_that_end_with_the_assistant(client: httpx.Client, model: str) -> None:
    for messages in (LONG_HISTORY[:2], LONG_HISTORY, LONG_HISTORY * 4):
        counted = client.post("/v1/messages/count_tokens", json={"messages": messages}).json()["input_tokens"]
        assert counted == pytest.approx(len(Vocabulary(model).encode_chat(messages)), abs=len(messages) // 50)


# ---------------------------------------------------------------- nothing is silently dropped


@pytest.mark.parametrize(
    ("constrained", "continues", "text"), [(0, 0, "the hello"), (0, 1, " the hello"), (1, 0, " the hello")]
)
def test_leading_space_is_kept_in_continuations_and_grammars(
    model: str, constrained: bool, continues: bool, text: str
) -> None:
    vocabulary = Vocabulary(model)
    stream = vocabulary.stream(begin=not (constrained or continues))
    assert "".join(stream.push([token]) for token in vocabulary.encode_more(" the hello")) + stream.finish() == text


def test_seed_minus_one_means_unseeded() -> None:
    assert [read_chat({"messages": [HELLO], "seed": seed}).seed for seed in (-1, -2, 0)] == [None, 2**64 - 2, 0]


def test_tool_result_text_is_kept_and_other_parts_are_reported() -> None:
    text = {"type": "text", "text": "rain"}
    found = {"type": "search_result", "source": "almanac", "title": "Oslo", "content": [text]}
    plain = {"type": "document", "title": "notes", "source": {"type": "text", "data": "snow"}}
    pdf = {"type": "document", "source": {"type": "base64", "data": "AA=="}}
    result = {"type": "tool_result", "tool_use_id": "a", "is_error": True, "content": [found, plain, pdf]}
    reply = [{"type": "server_tool_use"}, {"type": "tool_use", "id": "a", "name": "f", "input": {}}]
    question = [{"type": "document", "context": "old", "source": {"type": "content", "content": [text]}}]
    history = [
        {"role": role, "content": parts}
        for role, parts in (("user", question), ("assistant", reply), ("user", [result]))
    ]
    request = Messages().read({"messages": history})
    assert request.messages[0]["content"] == "old\nrain"
    assert request.messages[2]["content"] == "Error:\nOslo\nalmanac\nrain\nnotes\nsnow\n[document]"
    assert request.ignored == ("messages[2].content[0]:document", "messages[1].content[0]:server_tool_use")


def test_ignored_header_is_truncated_between_names(client: httpx.Client) -> None:
    body = {"include": ["reasoning.encrypted_content"], "max_output_tokens": 1, "": "a"}
    for kind in ("a", "ab", "abc", "abcd"):
        answer = client.post("/v1/responses", json={**body, "input": [*[{"type": kind}] * 200, HELLO]})
        empty, first, *named, last = answer.headers["dsdp-ignored"].split(", ")
        assert (empty, first, last) == ('""', "include%3Areasoning.encrypted_content", "...")
        assert all(name.endswith(kind) for name in named) and len(answer.headers["dsdp-ignored"]) <= MAX_NAMED


# ---------------------------------------------------------------- accepted, as by the original servers


def test_a_model_is_loaded_or_unloaded_without_messages(client: httpx.Client) -> None:
    assert client.post("/api/chat", json={}).json()["done_reason"] == "load"
    answer = client.post("/api/generate", json={"keep_alive": 0})
    assert (answer.json()["done_reason"], answer.headers["dsdp-ignored"]) == ("unload", "keep_alive")


def test_anthropics_strict_client_lists_models_and_warms_the_cache(server: HttpSide) -> None:
    keys: Any = {"auth_token": "none", "default_headers": {"X-Api-Key": "k"}}
    with anthropic.Anthropic(
        base_url=server.address, max_retries=0, _strict_response_validation=True, **keys
    ) as client:
        body: Any = {"model": next(iter(client.models.list())).id, "max_tokens": 0, "messages": [HELLO]}
        with client.messages.stream(**body) as stream:
            answers = [client.messages.create(**body), stream.get_final_message()]
    assert [(each.content, each.stop_reason, each.usage.output_tokens) for each in answers] == [
        ([], "max_tokens", 0)
    ] * 2


def test_one_of_thousands_of_words_is_chosen(client: httpx.Client) -> None:
    words = [f"w{number}" for number in range(3000)]
    answer = client.post("/v1/chat/completions", json={"messages": [HELLO], "guided_choice": words})
    assert answer.json()["choices"][0]["message"]["content"] in words


def test_grammar_is_freed_while_kv_cache_is_kept(client: httpx.Client) -> None:
    for number in range(6):
        assert client.post(
            "/v1/chat/completions",
            json={"messages": LONG_HISTORY[:1], "guided_regex": "[ab]", "cache_salt": str(number)},
        ).is_success
    gc.collect()
    assert sum(type(each) is WorkerMatcher for each in gc.get_objects()) <= 2, "the last ones may not be released yet"


@pytest.mark.parametrize("stream", [False, True])
def test_grammar_over_budget_is_a_client_error(client: httpx.Client, stream: bool) -> None:
    body = {"messages": [HELLO], "guided_regex": "[bc]{30}" + "a?" * 60_000, "stream": stream}
    answer = client.post("/v1/chat/completions", json=body)
    error = json.loads(answer.text.rpartition("data: ")[2])["error"]
    assert answer.status_code == (200 if stream else 400)
    assert (error["param"], error["code"]) == ("guided_regex", "invalid_value") and "be followed" in error["message"]


def test_a_web_app_can_read_that_the_server_has_a_bug(client: httpx.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "_entry", None)
    answer = client.get("/v1/models", headers={"Origin": "https://example.com"})
    assert (answer.status_code, answer.headers["access-control-allow-origin"]) == (500, "*")


def test_costly_work_is_isolated_and_skipped_after_disconnect() -> None:
    release, begun = threading.Event(), list[None]()

    def costly() -> None:
        begun.append(None)
        release.wait()

    async def play() -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(50):
                nursery.start_soon(run_in_pool, Pool.LONG, costly)
            await trio.testing.wait_all_tasks_blocked()
            assert await run_in_pool(Pool.USUAL, lambda: 7) == await trio.to_thread.run_sync(lambda: 7)
            nursery.cancel_scope.cancel()
            release.set()

    trio.run(play)
    assert len(begun) == THREADS


# ---------------------------------------------------------------- cached prompt tokens


def test_each_api_reports_cached_tokens(client: httpx.Client) -> None:
    history = [*LONG_HISTORY[:2], HELLO]

    def ask(path: str, **body: Any) -> Any:
        return client.post(path, json={"cache_salt": "cached", "temperature": 0, **body}).raise_for_status().json()

    first, again = (ask("/v1/chat/completions", messages=history) for _ in range(2))
    whole, cached = again["usage"]["prompt_tokens"], again["usage"]["prompt_tokens_details"]["cached_tokens"]
    assert first["usage"]["prompt_tokens_details"] == {"cached_tokens": 0} and whole - 1 <= cached <= whole
    assert (again["timings"]["cache_n"], again["timings"]["prompt_n"]) == (cached, whole - cached)
    assert ask("/v1/responses", input=history)["usage"]["input_tokens_details"]["cached_tokens"] == cached
    assert ask("/api/chat", messages=history, stream=False, temperature=None)["prompt_eval_count"] == whole
    marked = {**HELLO, "content": [{"type": "text", "text": "hello", "cache_control": {"type": "ephemeral"}}]}
    for last, read in ((HELLO, 0), (marked, cached)):
        usage = ask("/v1/messages", messages=[*history[:-1], last], max_tokens=9)["usage"]
        assert (usage["input_tokens"], usage["cache_read_input_tokens"]) == (whole - read, read)
