"""Markdown rendering has bounded work and output size, and one client's rendering does not block others."""

from __future__ import annotations

import json
import os
import re
import sys
import threading
import time
import tracemalloc
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from typing import Any

import pytest
import trio
import trio.testing
from starlette.requests import Request as Http

from reference_nodes.http import HttpSide
from reference_nodes.http.webui.chat import api, incremental_markdown, parser_process
from reference_nodes.http.webui.chat.incremental_markdown import IncrementalMarkdown, as_json
from tests.support.http_node import CONTEXT_LENGTH, http_server, write_tool_model
from tests.support.live_nodes import in_trio

FRAGMENTS = (
    "[", "![", "![a](", "[a](<", "[a](b (", "[a]: b\n", "[a][", "*a ", "*a _", "**a*", "中*", "~~a ", "`a``", "<a",
    "\\", "\\(", "$", "$a$ ", "$\\$", "$$\n", "\\[\n\n", "> ", "- ", "> a\n", "1. a\n", "a\n", "|", "a|b\n-|-\n", "# ",
)  # fmt: skip
PATHOLOGICAL: dict[str, Callable[[int], str]] = {
    **{repr(bit): lambda size, bit=bit: bit * (size // len(bit)) for bit in FRAGMENTS},
    "stars around a word": lambda size: "*" * (size // 2) + "a" + "*" * (size // 2),
    "long link reference repeated in one block": lambda size: (
        f"[a]: http://x/{'a' * (size // 2)}\n\n" + "[a] " * (size // 8)
    ),
    "long link reference in many blocks": lambda size: (
        f"[a]: http://x/{'a' * (size // 2)}\n\n" + "[a]\n\n" * (size // 10)
    ),
    "wide table, short rows": lambda size: "a|" * (size // 8) + "\n" + "-|" * (size // 8) + "\na" * (size // 4),
    "inline delimiters in a table row": lambda size: "a|b\n-|-\n" + "\\(|`$ " * (size // 6),
    "nested images": lambda size: "![" * (size // 6) + "](a)" * (size // 6),
    "unterminated link title": lambda size: '[a]: b "' + "c\n" * (size // 2),
    "deeply nested list": lambda size: "".join("  " * step + "- a\n" for step in range(int(size**0.5))),
    "code": lambda size: "```python\n" + "def f(x):\n    return x\n\n" * (size // 24),
    "identifiers that make the lexer backtrack": lambda size: "```csharp\n" + "a\n" * (size // 2),
}
"""Functions that generate text of about a given size."""
HI = [{"role": "user", "content": "hello"}]


def count_calls(work: Callable[[], object]) -> int:
    """Count the calls of Python functions."""
    found = 0

    def count(*_: object) -> None:
        nonlocal found
        found += 1

    before = sys.gettrace()
    sys.settrace(count)
    try:
        work()
    finally:
        sys.settrace(before)
    return found


@pytest.mark.usual("nested images", "unterminated link title", "identifiers that make the lexer backtrack")
@pytest.mark.parametrize("name", PATHOLOGICAL)
def test_steps_and_bytes_grow_with_the_text(name: str) -> None:
    small, large = PATHOLOGICAL[name](160), PATHOLOGICAL[name](1600)
    as_json(small)  # warm up imports and compilation
    written: list[bytes] = []
    small_calls, large_calls = (count_calls(lambda text=text: written.append(as_json(text))) for text in (small, large))
    assert large_calls <= 15 * small_calls + 10 * len(large)
    assert len(written[1]) <= incremental_markdown.MIN_BYTES + incremental_markdown.CHARACTER_BYTES * len(large)


def test_large_input_is_not_reparsed_per_chunk() -> None:
    text = PATHOLOGICAL["code"](6000)
    as_json(text)
    assert count_calls(lambda: IncrementalMarkdown().push(text)) < 2.5 * count_calls(lambda: as_json(text))


@pytest.mark.campaign
@pytest.mark.parametrize("name", PATHOLOGICAL)
def test_time_and_memory_grow_with_the_text(name: str) -> None:
    def cost(text: str) -> tuple[float, int]:
        begin = time.process_time()
        as_json(text)
        seconds = time.process_time() - begin
        tracemalloc.start()
        as_json(text)
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        return seconds, peak

    as_json(PATHOLOGICAL[name](200))
    (seconds, memory), (more_seconds, more_memory) = cost(PATHOLOGICAL[name](3000)), cost(PATHOLOGICAL[name](30_000))
    assert more_seconds <= 15 * seconds + 0.3 and more_memory <= 15 * memory


def test_endless_parse_is_aborted(monkeypatch: pytest.MonkeyPatch) -> None:
    parser = parser_process.ParserProcess()
    first = parser.call(0, os.getpid)
    assert first == parser.call(0, os.getpid) != os.getpid()
    with monkeypatch.context() as patch:
        patch.setattr(parser_process, "MIN_CPU_S", 0.1)
        assert parser.call(0, re.findall, "(a+)+b", "a" * 100) is None
    assert parser.call(0, os.getpid) not in (None, first)
    with monkeypatch.context() as patch:  # syntax highlighting is dropped first
        patch.setattr(parser_process, "MIN_CPU_S", 0.9)
        assert b'["code","def\\n"]' in parser.call(0, as_json, "```python\ndef\n")
    if sys.platform == "linux":
        assert parser.call(0, eval, "len(bytearray(1 << 29))") is None
    parser.close()


def test_parse_timeout_falls_back_to_plain_text() -> None:
    class Slow(parser_process.ParserProcess):
        num_calls = 0

        def call(self, characters: int, function: Callable[..., Any], *arguments: Any) -> Any:
            self.num_calls += 1
            return function(*arguments) if self.num_calls == 1 else None

    slow = Slow()
    answer = IncrementalMarkdown(slow)
    assert [answer.push(text) for text in ("*a*", " *b*", " *c*")] == [0, 1, 2] and slow.num_calls == 2
    assert answer.finish() is None and [node[1] for _, _, node in answer.units[1:]] == [[3, " *b*"], [7, " *c*"]]


@in_trio
async def test_nothing_is_begun_for_a_client_that_has_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    begun, reading, go, gone = [], trio.Event(), threading.Event(), trio.Event()

    def call(characters: int, function: object, text: str) -> bytes:
        begun.append(text)
        trio.from_thread.run_sync(reading.set)
        go.wait()
        return b"[]"

    async def ask() -> None:
        body = [{"type": "http.request", "body": b'{"texts": ["first", "second"]}'}]

        async def receive() -> Any:
            if not body:
                await gone.wait()
            return body.pop() if body else {"type": "http.disconnect"}

        await api.markdown(Http({"type": "http", "headers": []}, receive))

    monkeypatch.setattr(parser_process.HISTORY_PARSER, "call", call)
    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(ask)
        await reading.wait()
        await trio.testing.wait_all_tasks_blocked()
        common = trio.to_thread.current_default_thread_limiter().borrowed_tokens
        gone.set()
        await trio.testing.wait_all_tasks_blocked()
        go.set()
    assert begun == ["first"] and common == 0


# ---------------------------------------------------------------- on a node


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpSide]:
    home = tmp_path_factory.mktemp("bounds")
    with http_server(home / "testbed", str(write_tool_model(home / "parrot", ["*Hello*", " there"]))) as running:
        yield running


def send(running: HttpSide, path: str, body: object) -> HTTPConnection:
    link = HTTPConnection(running.address.removeprefix("http://"))
    link.request("POST", path, json.dumps(body))
    return link


def read_response(link: HTTPConnection) -> tuple[int, str]:
    response = link.getresponse()
    found = response.status, response.read().decode()
    link.close()
    return found


def test_texts_beyond_the_bounds_are_plain(server: HttpSide) -> None:
    long = "*a* " * (incremental_markdown.MAX_CHARACTERS // 4 + 1)
    texts = [PATHOLOGICAL["stars around a word"](6000), long, "*b*", *[long] * 3, "*c*"]
    status, reply = read_response(send(server, "/dsdp/markdown", {"texts": texts}))
    plain = [units == [[0, None, ["p", [0, text.strip()]]]] for text, units in zip(texts, json.loads(reply)["texts"])]
    assert status == 200 and plain == [True, True, False, True, True, True, True]
    status, reply = read_response(send(server, "/dsdp/markdown", {"texts": [""] * (api.MAX_TEXTS + 1)}))
    assert status == 400 and f"at most {api.MAX_TEXTS}" in reply


def test_live_response_is_not_blocked_by_stored_texts(server: HttpSide, monkeypatch: pytest.MonkeyPatch) -> None:
    go, arrived, texts = threading.Event(), threading.Semaphore(0), api._texts
    monkeypatch.setattr(parser_process.HISTORY_PARSER, "call", lambda *_: go.wait() and b"[]")
    monkeypatch.setattr(api, "_texts", lambda body: arrived.release() or texts(body))
    links = [send(server, "/dsdp/markdown", {"texts": ["a"]}) for _ in range(api.MAX_CONCURRENT)]
    try:
        assert all(arrived.acquire(timeout=60) for _ in links)
        assert read_response(send(server, "/dsdp/markdown", {"texts": ["a"]}))[0] == 503
        status, reply = read_response(send(server, "/dsdp/chat", {"messages": HI, "temperature": 0}))
        assert status == 200 and '["em",[1,"Hello"]]' in reply and '"done"' in reply
    finally:
        go.set()
    assert {read_response(link)[0] for link in links} == {200}


@pytest.mark.parametrize("size", [CONTEXT_LENGTH, 1000 * CONTEXT_LENGTH])
def test_continuation_beyond_the_context_is_rejected_before_parsing(
    server: HttpSide, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(IncrementalMarkdown, "push")
    status, reply = read_response(send(server, "/dsdp/chat", {"messages": HI, "begun": "~" * size}))
    assert status == 400 and json.loads(reply)["error"]["code"] == "context_length_exceeded"


def test_old_turns_are_dropped_to_continue_a_response(server: HttpSide) -> None:
    half = "~" * (CONTEXT_LENGTH // 2)
    body = {"messages": [{"role": "user", "content": half}, {"role": "assistant", "content": "a"}, *HI], "begun": half}
    status, reply = read_response(send(server, "/dsdp/chat", body))
    assert status == 400 and json.loads(reply)["error"]["param"] == "truncation"
    status, reply = read_response(send(server, "/dsdp/chat", {**body, "truncation": "auto", "max_tokens": 1}))
    assert status == 200 and '"left_out":2' in reply and '"done"' in reply


def test_no_body_causes_a_server_error(server: HttpSide) -> None:
    for value in (None, True, 1.5, {"a": 1}, [], [[]], "", "\ud800", "\0\r", "*" * 250 + "a" + "*" * 250):
        requests = [("markdown", body) for body in (value, {"texts": value}, {"texts": [value]})]
        for route, body in (*requests, ("chat", value), ("chat", {"messages": HI, "begun": value, "max_tokens": 1})):
            status, reply = read_response(send(server, f"/dsdp/{route}", body))
            assert status in (200, 400) and '"internal"' not in reply, (route, body)
