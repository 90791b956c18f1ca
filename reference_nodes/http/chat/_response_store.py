"""Keep web UI responses generating without a reader, so that a reloaded page or a woken phone can resume them."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

import trio

from reference_nodes.http._errors import ApiError
from reference_nodes.http._generation import catch_api_error
from reference_nodes.http.chat._context_usage import fit
from reference_nodes.http.chat._response_buffer import ResponseBuffer
from reference_nodes.running import Node
from reference_nodes.text.catalogue import Target
from reference_nodes.text.request import Request

log = logging.getLogger("dsdp.http")

UNREAD_SECONDS = 600.0
"""Seconds without a reader after which a response is stopped and discarded."""
MAX_RESPONSES = 64
"""Maximum stored responses. Beyond this, the least recently read one is evicted."""


class ResponseStore:
    """The web UI's recent responses. Their tasks run in the node's nursery and outlive the HTTP request.

    :param single: if true, a new response cancels the previous one.
    """

    def __init__(self, node: Node, single: bool = False) -> None:
        self._node, self._single = node, single
        self.begun = 0
        """Total number of responses started."""
        self._responses: dict[str, tuple[ResponseBuffer, trio.CancelScope]] = {}
        node.caller_stores.add(self)

    def find(self, name: str) -> ResponseBuffer:
        """Return the response with this id. Raises :class:`ApiError` if it is no longer stored."""
        if name in self._responses:
            return self._responses[name][0]
        text = f"This response has expired: it was not read for {UNREAD_SECONDS / 60:g} minutes."
        raise ApiError(404, text, code="answer_gone")

    def stop(self, name: str) -> None:
        """Stop generating a response and discard it."""
        if name in self._responses:
            self._responses.pop(name)[1].cancel()

    def stop_all(self) -> None:
        for name in list(self._responses):
            self.stop(name)

    def clear(self) -> None:
        """Discard the responses that have ended."""
        for name in [name for name, (buffer, _) in self._responses.items() if buffer.over]:
            self.stop(name)

    def begin(self, heard: ResponseBuffer, work: Callable[[], Awaitable[None]]) -> None:
        """Start ``work``, which streams a response into the given buffer, in the background."""
        self.begun += 1
        if self._single:
            self.stop_all()
        # Evict responses without a connected browser, least recently read first.
        unread = sorted((stored.read, name) for name, (stored, _) in self._responses.items() if not stored.reading)
        for _, name in unread[: max(len(self._responses) + 1 - MAX_RESPONSES, 0)]:
            self.stop(name)
        scope = trio.CancelScope()
        self._responses[heard.name] = heard, scope
        self._node.nursery.start_soon(self._run_until_expired, heard, work, scope)

    async def _run_until_expired(
        self, buffer: ResponseBuffer, work: Callable[[], Awaitable[None]], scope: trio.CancelScope
    ) -> None:
        try:
            with scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(_run, buffer, work)
                    del work  # it holds the request, which may be megabytes
                    while buffer.reading or trio.current_time() < buffer.read + UNREAD_SECONDS:
                        await trio.sleep(UNREAD_SECONDS / 10)
                    nursery.cancel_scope.cancel()
        finally:
            self._responses.pop(buffer.name, None)
            buffer.end(ApiError(503, "This response was stopped before it was complete.", code="stopped"))


async def _run(buffer: ResponseBuffer, work: Callable[[], Awaitable[None]]) -> None:
    try:
        buffer.end(await catch_api_error(work))
    except Exception:
        log.exception("internal error while generating a response")
        buffer.end(ApiError(500, "Internal server error. See the server log.", code="internal"))


async def continuation_request(target: Target, request: Request, text: str) -> Request:
    """Return a request that continues a response beginning with ``text``. Raises RequestError."""
    if not text:
        return request
    return (await fit(target, request, text))[0]
