"""Byte-level tests of one HTTP connection, with an echo application and a mock clock."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing
from starlette.types import Message, Receive, Scope, Send

from reference_nodes.http.base.asgi import Sender, while_connected
from reference_nodes.http.transport.connection import Connection
from reference_nodes.http.transport.server import SendTimeoutStream

POST = b"POST /v1/x%20y?z=1 HTTP/1.1\r\nHost: h\r\nContent-Length: 2\r\n\r\nhi"
GET = b"GET /v1 HTTP/1.1\r\nHost: h\r\n\r\n"
Application = Callable[[Scope, Receive, Send], Awaitable[None]]


async def echo(scope: Scope, receive: Receive, send: Send) -> None:
    body, more = b"", True
    while more:
        message = await receive()
        if message["type"] == "http.disconnect":
            return
        body, more = body + message["body"], message["more_body"]
    await Sender(send).whole({"method": scope["method"], "path": scope["path"], "body": body.decode()})


async def ignore_body(scope: Scope, receive: Receive, send: Send) -> None:
    """Respond without reading the request body."""
    await Sender(send).whole({})


def run_client(
    app: Application, client: Callable[[Any], Awaitable[None]], *, lockstep: bool = False, idle: float = 75
) -> None:
    """Run a client against the application. With ``lockstep``, each send blocks until the peer reads it."""

    async def main() -> None:
        pair = trio.testing.lockstep_stream_pair() if lockstep else trio.testing.memory_stream_pair()
        client_end, server_end = pair
        with trio.fail_after(7200):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(Connection(app, SendTimeoutStream(server_end), idle).run)
                await client(client_end)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


async def read_to_eof(stream: Any) -> bytes:
    return b"".join([part async for part in stream])


async def read_response(stream: Any) -> tuple[int, dict[str, str], Any]:
    """One whole response: status, headers, its JSON."""
    data = b""
    while b"\r\n\r\n" not in data:
        data += (part := await stream.receive_some(1))
        assert part, data
    head, *lines = data.decode().split("\r\n")
    headers = dict(line.lower().split(": ", 1) for line in lines if line)
    body = b""
    while len(body) < int(headers["content-length"]):
        body += await stream.receive_some(int(headers["content-length"]) - len(body))
    return int(head.split()[1]), headers, json.loads(body)


def test_requests_one_after_another_and_two_at_once() -> None:
    async def client(stream: Any) -> None:
        await stream.send_all(POST)
        status, headers, found = await read_response(stream)
        assert (status, found) == (200, {"method": "POST", "path": "/v1/x y", "body": "hi"})
        assert headers["date"].endswith("gmt") and "connection" not in headers
        await stream.send_all(POST + GET)
        assert [(await read_response(stream))[2]["method"] for _ in range(2)] == ["POST", "GET"]
        await stream.send_all(b"GET http://h/v1?a HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n")
        assert (await read_response(stream))[2]["path"] == "/v1"
        assert await read_to_eof(stream) == b""

    run_client(echo, client)


@pytest.mark.parametrize("sent", [b"", GET])
def test_idle_connection_is_closed(sent: bytes) -> None:
    async def client(stream: Any) -> None:
        if sent:
            await stream.send_all(sent)
            await read_response(stream)
        begin = trio.current_time()
        assert await read_to_eof(stream) == b""
        assert trio.current_time() - begin == pytest.approx(75)

    async def watched(scope: Scope, receive: Receive, send: Send) -> None:
        await while_connected(receive, lambda: Sender(send).whole({}))

    run_client(watched, client)


@pytest.mark.parametrize("sent", [b"", GET])
def test_disconnect_is_detected_immediately(sent: bytes) -> None:
    async def main() -> None:
        client_end, server_end = trio.testing.memory_stream_pair()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Connection(echo, SendTimeoutStream(server_end), 75).run)
            if sent:
                await client_end.send_all(sent)
                await read_response(client_end)
            await client_end.aclose()
        assert trio.current_time() == begin

    clock = trio.testing.MockClock(autojump_threshold=0)
    begin = clock.current_time()
    trio.run(main, clock=clock)


def test_a_client_that_hangs_up_ends_the_work_for_it() -> None:
    ended = []

    async def slow(scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await while_connected(receive, partial(trio.sleep, 1e6))
        finally:
            ended.append(trio.current_time())

    async def client(stream: Any) -> None:
        await stream.send_all(GET)
        await trio.sleep(5)
        await stream.aclose()

    run_client(slow, client)
    assert len(ended) == 1


def test_a_reader_that_paused_for_too_long_gets_to_an_end() -> None:
    async def stream_on(scope: Scope, receive: Receive, send: Send) -> None:
        async def write() -> None:
            sender = Sender(send)
            await sender.begin_events()
            while True:
                await sender.more(b"data: x\n\n")

        await while_connected(receive, write)

    async def client(stream: Any) -> None:
        await stream.send_all(GET)
        await stream.receive_some()
        await trio.sleep(31)
        assert not (await read_to_eof(stream)).endswith(b"0\r\n\r\n"), "the response must end without a final chunk"

    run_client(stream_on, client, lockstep=True)


def test_unread_body_does_not_block_the_response() -> None:
    async def client(stream: Any) -> None:
        await stream.send_all(b"POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 100000\r\n\r\n" + bytes(9000))
        status, headers, _ = await read_response(stream)
        assert (status, headers["connection"]) == (200, "close")
        await stream.send_all(bytes(9000))
        assert await read_to_eof(stream) == b""

    run_client(ignore_body, client)


def test_expect_100_continue() -> None:
    async def client(stream: Any) -> None:
        await stream.send_all(POST.replace(b"\r\nContent", b"\r\nExpect: 100-continue\r\nContent")[:-2])
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 100 ")
        await stream.send_all(b"hi")
        assert (await read_response(stream))[2]["body"] == "hi"

    run_client(echo, client)


def test_head_response_has_no_body() -> None:
    async def client(stream: Any) -> None:
        await stream.send_all(b"HEAD /v1 HTTP/1.1\r\nHost: h\r\n\r\n")
        await stream.send_eof()
        data = await read_to_eof(stream)
        assert data.startswith(b"HTTP/1.1 200 ") and data.endswith(b"\r\n\r\n")

    run_client(echo, client)


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 505),
        (GET.replace(b"\r\n\r\n", b"\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n\r\n"), 200),
        (GET.replace(b"\r\n\r\n", b"\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"), 200),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: h\r\nContent-Length: x\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: h\r\nX: " + b"x" * 200_000 + b"\r\n\r\n", 431),
        (b"POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\nno chunk\r\n", 400),
    ],
)
def test_malformed_http_is_rejected(sent: bytes, status: int) -> None:
    async def client(stream: Any) -> None:
        await stream.send_all(sent)
        found, _, body = await read_response(stream)
        assert found == status and (status == 200 or body["error"]["message"])
        await stream.send_eof()
        assert await read_to_eof(stream) == b""

    run_client(echo, client)


def test_a_bug_in_the_application_ends_its_request_alone(caplog: pytest.LogCaptureFixture) -> None:
    async def broken(scope: Scope, receive: Receive, send: Send) -> None:
        raise ValueError("oh")

    async def client(stream: Any) -> None:
        await stream.send_all(GET)
        assert (await read_response(stream))[0] == 500

    run_client(broken, client)
    assert "internal error while" in caplog.text


def test_aborted_response_has_no_final_chunk(caplog: pytest.LogCaptureFixture) -> None:
    async def broken(scope: Scope, receive: Receive, send: Send) -> None:
        message: Message = {"type": "http.response.start", "status": 200, "headers": []}
        await send(message)
        await send({"type": "http.response.body", "body": b"half", "more_body": True})
        raise ValueError("oh")

    async def client(stream: Any) -> None:
        await stream.send_all(GET)
        assert (await read_to_eof(stream)).endswith(b"half\r\n")

    run_client(broken, client)
