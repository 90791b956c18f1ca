"""Low-level ASGI helpers: size-limited request bodies, response sending and disconnect detection."""

from __future__ import annotations

import json
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import trio
from starlette.requests import Request as Http
from starlette.responses import JSONResponse, Response
from starlette.types import Message, Receive, Send

from reference_nodes.http.base.body_budget import SCOPE_KEY, SMALL_BODY, Reservation
from reference_nodes.http.base.errors import ApiError

MAX_BODY = 4 << 20
"""Maximum bytes in a request body, not counting images."""
MAX_BODY_WITH_IMAGES = 512 << 20
MAX_BODY_IN_MEMORY = 32 << 20
BODY_SECONDS = 30.0
"""Seconds to wait for the next chunk of a request body."""
EVENTS = b"text/event-stream; charset=utf-8"
PLACEHOLDER = secrets.token_hex(16)
"""Random placeholder used during JSON serialization. It is never sent, so no text contains it."""
UNICODE_LINE_BREAKS = "\x85\u2028\u2029"
"""JSON allows these in strings, but the line readers of httpx, requests and Ollama's client split at them."""
Document = dict[str, Any] | list[dict[str, Any]]


class ClientGone(Exception):
    """The client disconnected before sending the whole request."""


class Sender:
    """An ASGI ``send`` that knows whether the response has begun."""

    choice = 0
    """The index of the choice that it sends."""
    keepalive: Callable[[], bytes] | None = None
    """Encodes a keep-alive, once the response has an encoder."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self.begun = False
        self.headers: list[tuple[bytes, bytes]] = []
        """Extra headers to add to the response."""

    async def __call__(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            message = {**message, "headers": [*message.get("headers", ()), *self.headers]}
        self.begun = True
        await self._send(message)

    def keep_alive(self, interval_s: float, model: str | None) -> None:
        """Ask for a keep-alive whenever nothing was sent for ``interval_s``. Only ``KeepAliveSender`` sends them."""

    async def whole(self, document: Document) -> None:
        """Send a complete JSON response."""
        response = Response(compact(document), media_type="application/json")
        await self({"type": "http.response.start", "status": 200, "headers": response.raw_headers})
        await self.end(bytes(response.body))

    async def begin_events(self, *first: bytes, kind: bytes = EVENTS) -> None:
        """Start a stream of server-sent events, or of content type ``kind``, and send the ``first`` events."""
        headers = [
            (b"content-type", kind),
            (b"cache-control", b"no-store"),
            (b"x-accel-buffering", b"no"),  # otherwise nginx buffers the stream
        ]
        if not self.begun:  # Keep-alives may have started it.
            await self({"type": "http.response.start", "status": 200, "headers": headers})
        if first:
            await self.more(*first)

    async def more(self, *parts: bytes) -> None:
        await self({"type": "http.response.body", "body": b"".join(parts), "more_body": True})

    async def end(self, *parts: bytes) -> None:
        await self({"type": "http.response.body", "body": b"".join(parts), "more_body": False})


@dataclass(frozen=True, slots=True)
class Verbatim:
    """Valid JSON that :func:`compact` writes as it is."""

    text: str


def compact(document: Document) -> bytes:
    """Return single-line JSON. Lone surrogates, which a request may contain, are written as escapes."""
    texts: list[str] = []

    def placeholder(value: Verbatim) -> str:
        texts.append(value.text.replace("\n", " ").replace("\r", " "))
        return PLACEHOLDER

    written = json.dumps(document, ensure_ascii=False, separators=(",", ":"), default=placeholder)
    if texts:
        written = "".join(piece + text for piece, text in zip(written.split(f'"{PLACEHOLDER}"'), [*texts, ""]))
    for character in UNICODE_LINE_BREAKS:
        written = written.replace(character, f"\\u{ord(character):04x}")
    return written.encode("utf-8", "backslashreplace")


def error_response(error: ApiError, document: dict[str, Any] | None = None) -> Response:
    """Return an error response. ``document`` overrides the OpenAI-format body."""
    return JSONResponse(document or error.document, error.status, error.headers)


async def while_connected(receive: Receive, work: Callable[[], Awaitable[None]]) -> None:
    """Run ``work`` until it is done or the client has gone. The request's body must have been read."""

    async def watch() -> None:
        while (await receive())["type"] != "http.disconnect":
            continue
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await work()
        nursery.cancel_scope.cancel()


async def read_body(http: Http, limit: int | None = None) -> bytes:
    """Read the whole body. A large one first waits for room in the memory budget.

    :param limit: in bytes; :data:`MAX_BODY` by default.

    Raises :class:`ApiError` for a body that is compressed, too large, gets no room or stalls, and :class:`ClientGone`.
    """
    body = bytearray()

    async def write(chunk: bytes) -> None:
        body.extend(chunk)

    await copy_body(http, write, limit)
    return bytes(body)


async def copy_body(http: Http, write: Callable[[bytes], Awaitable[None]], limit: int | None = None) -> None:
    """Like :func:`read_body`, but pass each chunk to ``write``, which may hold :data:`MAX_BODY_IN_MEMORY` bytes."""
    if (encoding := http.headers.get("content-encoding", "").lower()) not in ("", "identity"):
        text = f"The body has the content encoding {encoding!r}. Turn off request compression in the client."
        raise ApiError(415, text, code="unsupported_encoding")
    limit = MAX_BODY if limit is None else limit
    advice = " Send fewer or smaller images." if limit >= MAX_BODY_IN_MEMORY else ""
    # Chunked encoding overrides Content-Length (RFC 9112, section 6.3).
    announced = "0" if "transfer-encoding" in http.headers else http.headers.get("content-length", "0")
    too_large = ApiError(413, f"The body is larger than {limit} bytes, the limit here.{advice}", code="too_large")
    if len(announced) > 18 or int(announced) > limit:
        raise too_large
    reservation: Reservation | None = http.scope.get(SCOPE_KEY)
    size = 0
    more = True
    while more:
        if reservation is not None and max(int(announced), size) > SMALL_BODY:
            await reservation.acquire(min(int(announced) or limit, MAX_BODY_IN_MEMORY))
        message: Message | None = None
        with trio.move_on_after(BODY_SECONDS):
            message = await http.receive()
        if message is None:
            raise ApiError(408, f"No more of the request body arrived for {BODY_SECONDS:g} s.", code="timeout")
        if message["type"] == "http.disconnect":
            raise ClientGone
        chunk = message.get("body", b"")
        size += len(chunk)
        more = message.get("more_body", False)
        if size > limit:
            raise too_large
        await write(chunk)
    if reservation is not None:
        reservation.release(keep=size)
