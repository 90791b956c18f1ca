"""Answers that go on while nobody reads them: a page that is loaded anew, or a phone that slept, reads on."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

import trio

from reference_nodes.http.answering import fault_of
from reference_nodes.http.chat._fitting import fit
from reference_nodes.http.chat.heard import Heard
from reference_nodes.http.refusals import ApiError
from reference_nodes.running import Node
from reference_nodes.text.catalogue import Target
from reference_nodes.text.request import Request

log = logging.getLogger("dsdp.http")

UNREAD_SECONDS = 600.0
"""After which an answer that nobody reads is stopped and forgotten."""
MOST = 64
"""Answers that are kept; then the one goes that was read the longest time ago."""


class Answers:
    """Those that the page has asked for lately. They live as long as the node.

    :param single: a new one stops the one before.
    """

    def __init__(self, node: Node, single: bool = False) -> None:
        self._node, self._single = node, single
        self.begun = 0
        """how many there have been"""
        self._kept: dict[str, tuple[Heard, trio.CancelScope]] = {}

    def find(self, name: str) -> Heard:
        """Raises :class:`ApiError`."""
        if name in self._kept:
            return self._kept[name][0]
        text = f"This answer is not kept any more: nobody has read it for {UNREAD_SECONDS / 60:g} minutes."
        raise ApiError(404, text, code="answer_gone")

    def stop(self, name: str) -> None:
        """Have the cluster say no more, and forget it."""
        if name in self._kept:
            self._kept.pop(name)[1].cancel()

    def stop_all(self) -> None:
        for name in list(self._kept):
            self.stop(name)

    def begin(self, heard: Heard, work: Callable[[], Awaitable[None]]) -> None:
        """Have ``work`` done, which lets ``heard`` hear an answer, whoever reads it."""
        self.begun += 1
        if self._single:
            self.stop_all()
        unread = sorted((kept.read, name) for name, (kept, _) in self._kept.items() if not kept.reading)
        for _, name in unread[: max(len(self._kept) + 1 - MOST, 0)]:
            self.stop(name)
        scope = trio.CancelScope()
        self._kept[heard.name] = heard, scope
        self._node.nursery.start_soon(self._keep, heard, work, scope)

    async def _keep(self, heard: Heard, work: Callable[[], Awaitable[None]], scope: trio.CancelScope) -> None:
        try:
            with scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(_run, heard, work)
                    del work  # it holds the request, which may be megabytes
                    while heard.reading or trio.current_time() < heard.read + UNREAD_SECONDS:
                        await trio.sleep(UNREAD_SECONDS / 10)
                    nursery.cancel_scope.cancel()
        finally:
            self._kept.pop(heard.name, None)
            heard.end(ApiError(503, "This answer was stopped.", code="stopped"))


async def _run(heard: Heard, work: Callable[[], Awaitable[None]]) -> None:
    try:
        heard.end(await fault_of(work))
    except Exception:
        log.exception("an answer ended by a bug")
        heard.end(ApiError(500, "This server has a bug; its log says more.", code="internal"))


async def going_on(target: Target, request: Request, text: str) -> Request:
    """What asks for the rest of an answer that begins with ``text``. Raises RequestError."""
    if not text:
        return request
    return (await fit(target, request, text))[0]
