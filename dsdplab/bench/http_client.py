"""A minimal streaming chat client, whose overhead is low enough that benchmarks measure the server."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

import h11
import trio

from dsdproto.errors import NodeError

MAX_ERROR_BYTES = 500


class NoAnswer(NodeError):
    """A server refused or aborted a chat request."""

    code = "no-answer"


@dataclass(frozen=True, slots=True)
class TimedResponse:
    """One response. Times are in seconds since the request."""

    text: str
    first: float
    """Time of the first text."""
    seconds: float
    """Time of the last text."""
    num_tokens: int = 0
    """The server's count of generated tokens; 0 if it sent none."""


class ChatConnection:
    """One user's keep-alive connection to a server. Use it as an async context manager.

    :param address: ``http://HOST:PORT[/PATH]`` of an OpenAI-compatible server, without ``/v1``.
    """

    def __init__(self, address: str) -> None:
        self._url = urlsplit(address)
        self._open: tuple[trio.SocketStream, h11.Connection] | None = None

    async def __aenter__(self) -> ChatConnection:
        return self

    async def __aexit__(self, *ended: object) -> None:
        await self._close()

    async def ask(self, **fields: Any) -> TimedResponse:
        """Stream one response; ``fields`` are as in OpenAI's API. Raises :class:`NoAnswer`."""
        begin, reused = time.perf_counter(), self._open is not None
        try:
            return await self._ask(begin, fields)
        except (trio.BrokenResourceError, h11.RemoteProtocolError):
            await self._close()
            if not reused:
                raise NoAnswer(f"{self._url.netloc} closed the connection.") from None
        # Some servers close a keep-alive connection, which only shows when it is reused. Retry on a new one.
        return await self._ask(begin, fields)

    async def _ask(self, begin: float, fields: Mapping[str, Any]) -> TimedResponse:
        if self._open is None:
            url = self._url
            try:
                stream = await trio.open_tcp_stream(url.hostname or "", url.port or 80)
            except OSError as error:
                raise NoAnswer(f"cannot connect to {url.netloc}.", "Check that the server is running.") from error
            self._open = stream, h11.Connection(h11.CLIENT)
        stream, connection = self._open
        first = last = 0.0
        text, buffer = "", b""
        status = num_tokens = 0
        await stream.send_all(self._request(connection, fields))
        while not isinstance(event := connection.next_event(), h11.EndOfMessage):
            if event is h11.NEED_DATA:
                connection.receive_data(bytes(await stream.receive_some(1 << 16)))
            elif isinstance(event, h11.Response):
                status = event.status_code
            elif isinstance(event, h11.Data) and status != 200:
                buffer = (buffer + event.data)[:MAX_ERROR_BYTES]
            elif isinstance(event, h11.Data):
                *lines, buffer = (buffer + event.data).split(b"\n")
                for more, count in map(read_event, lines):
                    num_tokens = count or num_tokens
                    if more:
                        last = time.perf_counter() - begin
                        first, text = first or last, text + more
        if connection.our_state is connection.their_state is h11.DONE:
            connection.start_next_cycle()
        else:
            await self._close()
        if status != 200:
            raise NoAnswer(f"{self._url.netloc} answered with status {status}: {buffer.decode(errors='replace')!r}")
        if not text:
            raise NoAnswer(f"{self._url.netloc} sent an empty response.")
        return TimedResponse(text, first, last, num_tokens)

    async def _close(self) -> None:
        if self._open is not None:
            await trio.aclose_forcefully(self._open[0])
            self._open = None

    def _request(self, connection: h11.Connection, fields: Mapping[str, Any]) -> bytes:
        body = json.dumps({**fields, "stream": True}).encode()
        headers = [
            ("Host", self._url.netloc),
            ("Content-Length", str(len(body))),
            ("Content-Type", "application/json"),
        ]
        head = h11.Request(method="POST", target=f"{self._url.path.rstrip('/')}/v1/chat/completions", headers=headers)
        return b"".join(connection.send(part) or b"" for part in (head, h11.Data(body), h11.EndOfMessage()))


def texts(lines: list[bytes]) -> Iterator[str]:
    """Yield the non-empty text deltas in the lines of an event stream. Raises :class:`NoAnswer` on an error event."""
    return (text for text, _ in map(read_event, lines) if text)


def read_event(line: bytes) -> tuple[str, int]:
    """Return a stream line's text or reasoning, and its token count or 0. Raises :class:`NoAnswer` on an error."""
    if not line.startswith((b"data: {", b"data:{")):
        return "", 0
    try:
        event = json.loads(line.removeprefix(b"data:"))
        if "error" in event:
            raise NoAnswer(f"the stream failed: {event['error']}")
        deltas = [choice.get("delta") or {} for choice in event.get("choices") or ()]
        pieces = [each.get("content") or each.get("reasoning_content") or each.get("reasoning") for each in deltas]
        return "".join(filter(None, pieces)), int((event.get("usage") or {}).get("completion_tokens", 0))
    except (ValueError, TypeError, AttributeError) as error:
        raise NoAnswer(f"the stream is not in OpenAI's format: {line[:MAX_ERROR_BYTES]!r}") from error
