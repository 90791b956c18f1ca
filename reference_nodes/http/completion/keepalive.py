"""The keep-alive loop, which runs beside a streamed request from its model's loading to its last token."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from math import inf

import trio
from starlette.types import Send

from reference_nodes.http.base.asgi import EVENTS, Document, Sender, compact
from reference_nodes.http.completion.adapter import Api


class KeepAliveSender(Sender):
    """A sender that fills a stream's silences, and starts the stream if necessary.

    Encoders have state, so events must leave in the order in which they were encoded. The lock is first in, first out:
    do not await anything between encoding an event and passing it here.

    :param model_name: returns the served name for the model that a request names.
    :param downloaded: returns the thousandths that the cluster has of a model that it is downloading, or None.
    """

    def __init__(
        self,
        send: Send,
        api: Api,
        model_name: Callable[[str | None], Awaitable[str]],
        downloaded: Callable[[str], int | None] = lambda model: None,
    ) -> None:
        super().__init__(send)
        self._downloaded = downloaded
        self._api = api
        self._model_name = model_name
        self._model: str | None = None
        self._lock = trio.StrictFIFOLock()
        self._timer = trio.CancelScope()
        self._interval_s = inf
        self._last_sent = trio.current_time()
        self._reported: dict[bytes, bytes] | None = None
        """The extra headers that the client has, once the stream has started."""

    def keep_alive(self, interval_s: float, model: str | None) -> None:
        self._interval_s = interval_s
        self._model = model
        self._timer.cancel()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the loop during the block. It sends nothing before :meth:`keep_alive` is called."""
        self._last_sent = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run)
            yield
            async with self._lock:  # Cancelling a write would close the connection.
                nursery.cancel_scope.cancel()

    async def _run(self) -> None:
        while True:
            with trio.CancelScope() as self._timer:
                await trio.sleep_until(self._last_sent + self._interval_s)
                if not self.begun:
                    self._model = await self._model_name(self._model)
            if self._lock.locked():  # The client is slow to read.
                self._last_sent = trio.current_time()
            elif trio.current_time() >= self._last_sent + self._interval_s:
                data = self.keepalive() if self.keepalive else self._api.keepalive(self._model or "")
                progress = None if self.keepalive else self._downloaded(self._model or "")
                if progress is not None and self._api.stream_type == EVENTS:
                    data = b": downloading the model: %d %%\n\n" % (progress // 10) + data
                await self.begin_events(data, kind=self._api.stream_type)

    async def begin_events(self, *first: bytes, kind: bytes = EVENTS) -> None:
        async with self._lock:
            if not self.begun:
                self._reported = dict(self.headers)
            await super().begin_events(kind=kind)
            if first:
                await self._write(first)

    async def more(self, *parts: bytes) -> None:
        try:
            self._lock.acquire_nowait()  # `acquire` would cost every token a trip through the event loop.
        except trio.WouldBlock:
            await self._lock.acquire()
        try:
            await self._write(parts)
        finally:
            self._lock.release()

    async def end(self, *parts: bytes) -> None:
        self._interval_s = inf
        async with self._lock:
            await super().end(self._late_headers(), *parts)

    async def whole(self, document: Document) -> None:
        self._interval_s = inf
        if self._reported is None:
            await super().whole(document)
        else:  # Ollama answers a streamed load request with one line.
            await self.end(compact(document), b"\n")

    async def _write(self, parts: tuple[bytes, ...]) -> None:
        await super().more(self._late_headers(), *parts)
        self._last_sent = trio.current_time()

    def _late_headers(self) -> bytes:
        if self._reported is None:
            return b""
        late = {name.decode(): value.decode() for name, value in self.headers if self._reported.get(name) != value}
        self._reported.update(self.headers)
        return self._api.late_headers(self._model or "", late) if late else b""
