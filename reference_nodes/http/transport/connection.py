"""One HTTP/1.1 connection: h11 parses requests, and an ASGI application handles them sequentially."""

from __future__ import annotations

import json
import logging
from contextlib import suppress
from email.utils import formatdate
from typing import Any, Protocol
from urllib.parse import unquote, urlsplit

import h11
import trio
from starlette.types import ASGIApp, Message, Scope

from reference_nodes.http.base.errors import ApiError

log = logging.getLogger("dsdp.http")

MAX_AHEAD = 1 << 16
"""Maximum bytes of pipelined requests to read ahead while handling one."""
LINGER_SECONDS = 2.0
"""Seconds to drain unwanted input before closing, so that the client can read the error response."""
JSON_TYPE = (b"content-type", b"application/json")
JSON_TYPE_WITH_CHARSET = (b"content-type", b"application/json; charset=utf-8")
"""Without a charset, some clients, such as Dart's, decode the body as Latin-1."""


class Stream(Protocol):
    """The socket operations that a connection needs."""

    async def send_all(self, data: bytes) -> None: ...

    async def receive_some(self, most: int) -> bytes | bytearray: ...

    async def send_eof(self) -> None: ...

    async def aclose(self) -> None: ...


class Connection:
    """Serves one client's requests sequentially.

    :param app: an ASGI application.
    :param idle: seconds to wait for the next request's headers before closing.
    :param begun: bytes already read from the stream.
    """

    def __init__(self, app: ASGIApp, stream: Stream, idle: float, begun: bytes = b"") -> None:
        self._app, self._stream, self._idle = app, stream, idle
        self._http = h11.Connection(h11.SERVER)
        if begun:
            self._http.receive_data(begun)
        self._closed = False
        """Whether the client has disconnected or nothing more may be sent."""
        self._head: h11.Response | None = None
        """Response headers, held back to be sent with the first chunk of the body."""
        self._no_body = False
        """Whether the response has no body, as for HEAD."""
        self._request_complete = False
        """Whether the whole request has been received."""

    async def run(self) -> None:
        """Serve requests until either side closes the connection."""
        while True:
            request: Any = None
            with trio.move_on_after(self._idle):
                request = await self._next()
            if not isinstance(request, h11.Request):
                break
            if not request.http_version.startswith(b"1."):
                await self._refuse(505, "This server only supports HTTP/1.1.")
                break
            self._request_complete = self._no_body = False
            await self._answer(request)
            if self._closed or (self._http.our_state, self._http.their_state) != (h11.DONE, h11.DONE):
                break
            self._http.start_next_cycle()
        await self._close()

    async def _answer(self, request: h11.Request) -> None:
        self._no_body = request.method == b"HEAD"
        try:
            await self._app(scope_of(request), self._receive, self._send)
        except Exception:
            log.exception("internal error while handling a request")
        if not self._closed:
            await self._refuse(500, "Internal server error. See the server log.")  # unless a response was sent

    # ---------------------------------------------------------------- from the client

    async def _next(self) -> Any:
        """Return the next h11 event, or None after rejecting malformed HTTP."""
        try:
            while (event := self._http.next_event()) is h11.NEED_DATA:
                if self._http.they_are_waiting_for_100_continue:
                    await self._write(h11.InformationalResponse(status_code=100, headers=[]))
                self._http.receive_data(await self._read())
        except h11.RemoteProtocolError as error:
            await self._refuse(error.error_status_hint, f"Invalid HTTP request: {error}.")
            return None
        return event

    async def _read(self) -> bytes:
        try:
            return bytes(await self._stream.receive_some(1 << 16))
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return b""

    async def _receive(self) -> Message:
        """Implement ASGI ``receive``: return chunks of the body, then the client's disconnect."""
        if not self._request_complete:
            event = await self._next()
            self._request_complete = isinstance(event, h11.EndOfMessage)
            if self._request_complete or isinstance(event, h11.Data):
                data = b"" if self._request_complete else bytes(event.data)
                return {"type": "http.request", "body": data, "more_body": not self._request_complete}
        ahead = len(self._http.trailing_data[0])  # What was read ahead during earlier requests counts too.
        while not self._closed and ahead <= MAX_AHEAD and (data := await self._read()):
            self._http.receive_data(data)
            ahead += len(data)
        if not self._closed and ahead > MAX_AHEAD:
            await trio.sleep_forever()
        self._closed = True
        return {"type": "http.disconnect"}

    # ---------------------------------------------------------------- to the client

    async def _send(self, message: Message) -> None:
        """Implement ASGI ``send``. Messages are dropped after the client has disconnected."""
        if self._closed:
            await trio.lowlevel.checkpoint()  # so that a task that only sends can be cancelled
            return
        if message["type"] == "http.response.start":
            headers = [JSON_TYPE_WITH_CHARSET if each == JSON_TYPE else each for each in message.get("headers", ())]
            headers.append((b"date", formatdate(usegmt=True).encode()))
            if not self._all_read():
                headers.append((b"connection", b"close"))
            self._no_body |= message["status"] in (204, 304)
            self._head = h11.Response(status_code=message["status"], headers=headers)
            return
        await trio.lowlevel.checkpoint_if_cancelled()  # Nothing has been written, so an error can still follow.
        events: list[Any] = [] if self._head is None else [self._head]
        self._head = None
        if (body := message.get("body", b"")) and not self._no_body:
            events.append(h11.Data(data=body))
        if not message.get("more_body", False):
            events.append(h11.EndOfMessage())
        await self._write(*events)

    def _all_read(self) -> bool:
        """Return whether the whole request has arrived. Discards body data that the application did not read."""
        try:
            while not self._request_complete and (event := self._http.next_event()) is not h11.NEED_DATA:
                self._request_complete = isinstance(event, h11.EndOfMessage)
        except h11.RemoteProtocolError:
            pass
        return self._request_complete

    async def _write(self, *events: Any) -> None:
        try:
            await self._stream.send_all(b"".join(self._http.send(event) or b"" for event in events))
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self._closed = True
            await self._stream.aclose()  # wakes any task that is reading from or waiting for the client
        except trio.Cancelled:
            self._closed = True  # A part of the chunk may have been sent.
            raise

    async def _refuse(self, status: int, text: str) -> None:
        """Send an error response for a request that the application never saw or did not respond to."""
        if self._http.our_state not in (h11.IDLE, h11.SEND_RESPONSE):
            return
        body = json.dumps(ApiError(status, text, code="bad_http").document).encode()
        headers = [JSON_TYPE_WITH_CHARSET, (b"content-length", b"%d" % len(body)), (b"connection", b"close")]
        head = h11.Response(status_code=status, headers=headers)
        await self._write(head, *([] if self._no_body else [h11.Data(data=body)]), h11.EndOfMessage())
        self._closed = True

    async def _close(self) -> None:
        """Close the connection so that the client can read the whole response, even if it is still sending."""
        if self._http.their_state in (h11.SEND_BODY, h11.ERROR):
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError), trio.move_on_after(LINGER_SECONDS):
                await self._stream.send_eof()
                while await self._read():
                    continue
        await self._stream.aclose()


def scope_of(request: h11.Request) -> Scope:
    """Return the ASGI scope of a request."""
    target = request.target
    if not target.startswith(b"/"):  # an absolute URL, as sent to a proxy
        try:
            parts = urlsplit(target.decode("ascii"))
            target = (parts.path or "/").encode() + (b"?" + parts.query.encode() if parts.query else b"")
        except ValueError:
            target = b"/"
    path, _, query = target.partition(b"?")
    return {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.3"},
        "http_version": request.http_version.decode(),
        "method": request.method.decode().upper(),
        "scheme": "http",
        "path": unquote(path.decode("ascii")),
        "raw_path": path,
        "query_string": query,
        "root_path": "",
        "headers": list(request.headers),
        "client": None,
        "server": None,
        "extensions": {},
    }
