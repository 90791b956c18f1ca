"""Buffer one streamed response for any number of readers. Each reader gets all of it, whenever it connects.

The readers are web UI pages. The buffer holds the reasoning, the text as spans labeled with their drafter, the same
text as fragments of rendered Markdown, and status events. More text may change fragments that were already
sent, in which case readers get them again.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from typing import Any

import trio

from dsdproto.identity import short_node_id
from dsdproto.roles.client import Interrupted, Resumed
from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.completion.endpoint import with_keepalive
from reference_nodes.http.webui.chat.incremental_markdown import IncrementalMarkdown, Unit, units_of
from reference_nodes.http.webui.chat.parser_process import STREAM_PARSER
from reference_nodes.text.parsing import Kind
from reference_nodes.text.parsing.output_decoder import pieces_of
from reference_nodes.text.response.session_stream import TextDelta
from reference_nodes.text.response.stream import ResponseStream
from reference_nodes.text.response.wait_status import waiting_text

STATUS_INTERVAL_S = 1.0
"""Seconds without text after which the web UI is told what the response is waiting for."""

Piece = tuple[str, str | None]
"""A text fragment and the short id of its drafter (None if the target generated it)."""


class ReadCursor:
    """One reader's position in each of the response's buffers."""

    def __init__(self) -> None:
        self.thoughts = self.pieces = self.units = self.news = 0  # reasoning, text, Markdown fragments, status events


class ResponseBuffer:
    """The part of one response that has been generated so far."""

    def __init__(self) -> None:
        self.name = secrets.token_urlsafe(16)
        """The id with which a reader resumes the response."""
        self.fault: ApiError | None = None
        """The error that ended the response, if any."""
        self.over = False
        """Whether the response has ended."""
        self.read = trio.current_time()
        """When the response was last read, on Trio's clock."""
        self._reasoning: list[str] = []
        self._pieces: list[Piece] = []
        self._markdown, self._units = IncrementalMarkdown(STREAM_PARSER), list[Unit]()
        self._prefix = ""
        """The partial response being continued, until it has been parsed."""
        self._tokens = self._accepted = 0
        self._events: list[dict[str, Any]] = []
        """Events other than text and reasoning."""
        self._waiting: str | None = None
        self._cursors: set[ReadCursor] = set()
        self._change = trio.Event()

    @property
    def reading(self) -> bool:
        """Whether a reader is connected."""
        return bool(self._cursors)

    # ---------------------------------------------------------------- from the cluster

    async def go_on(self, text: str) -> None:
        """Continue from ``text``, which readers already have. It is parsed together with the first new word."""
        self._prefix = text

    def note(self, event: dict[str, Any]) -> None:
        """Append an event for all readers."""
        self._events.append(event)
        self._notify()

    async def follow(self, answer: ResponseStream) -> None:
        """Consume the whole response into the buffer. Raises SessionFailed."""
        await STREAM_PARSER.in_turn(STREAM_PARSER.call, 0, units_of, "")  # start the worker process during prefill
        async for item in with_keepalive(answer, STATUS_INTERVAL_S):
            match item:
                case None:
                    progress = answer.session.waiting
                    self._waiting = None if progress is None else waiting_text(progress)
                case TextDelta(pieces):
                    self._reasoning += (text for text, _ in pieces_of(item.parts, Kind.THOUGHT))
                    self._tokens, self._accepted = answer.tokens, answer.accepted
                    if pieces:
                        await self.say(with_drafter_ids(pieces, answer), answer.tokens, answer.accepted)
                case Interrupted(reason):
                    self._events.append({"interrupted": reason})
                case Resumed():
                    self._events.append({"resumed": True})
            self._notify()
        if self._prefix:
            await self._write("")
        self._sync_fragments(await STREAM_PARSER.in_turn(self._markdown.finish))
        self._events.append({"done": figures(answer)})

    def end(self, fault: ApiError | None = None) -> None:
        """Mark the response as ended, optionally with an error."""
        if not self.over:
            self.over, self.fault = True, fault and _without_traceback(fault)
            self._notify()

    async def say(self, pieces: Sequence[Piece], tokens: int, accepted: int) -> None:
        """Append text. ``tokens`` and ``accepted`` are the running totals of generated and accepted draft tokens."""
        await self._write("".join(text for text, _ in pieces))
        self._pieces += pieces
        self._tokens, self._accepted = tokens, accepted
        self._notify()

    async def _write(self, text: str) -> None:
        text, self._prefix = self._prefix + text, ""
        self._sync_fragments(await STREAM_PARSER.in_turn(self._markdown.push, text))

    def _sync_fragments(self, unit: int | None) -> None:
        """Copy the Markdown fragments from index ``unit`` on, and rewind the readers that are past it."""
        if unit is not None:
            self._units[unit:] = self._markdown.units[unit:]
            for cursor in self._cursors:
                cursor.units = min(cursor.units, unit)

    def _notify(self) -> None:
        """Wake all waiting readers."""
        self._change.set()
        self._change = trio.Event()

    # ---------------------------------------------------------------- to readers

    async def events(self, quiet: float) -> AsyncIterator[dict[str, Any] | None]:
        """Yield all events from the start, and None after every ``quiet`` seconds without one.

        Raises :class:`ApiError` if generation failed.
        """
        with self.seat() as cursor:
            waiting = None
            while True:
                change = self._change
                for event in self._unread_events(cursor):
                    yield event
                if self._waiting != waiting and (waiting := self._waiting):
                    yield {"waiting": waiting}
                if change is not self._change:
                    continue
                if self.over:
                    break
                with trio.move_on_after(quiet) as scope:
                    await change.wait()
                if scope.cancelled_caught:
                    yield None
            if self.fault is not None:
                raise _without_traceback(self.fault)

    @contextmanager
    def seat(self) -> Iterator[ReadCursor]:
        """Register a reader for the duration of the ``with`` block, and yield its position."""
        cursor = ReadCursor()
        self._cursors.add(cursor)
        try:
            yield cursor
        finally:
            self._cursors.remove(cursor)
            self.read = trio.current_time()

    def _unread_events(self, cursor: ReadCursor) -> Iterable[dict[str, Any]]:
        pieces, units, events = self._pieces[cursor.pieces :], self._units[cursor.units :], self._events[cursor.news :]
        first = cursor.units
        cursor.pieces, cursor.units, cursor.news = len(self._pieces), len(self._units), len(self._events)
        reasoning, cursor.thoughts = "".join(self._reasoning[cursor.thoughts :]), len(self._reasoning)
        if reasoning:
            yield {"thought": reasoning, "tokens": self._tokens, "accepted": self._accepted}
        if pieces or units:
            delta = {"pieces": merge_pieces(pieces), "tokens": self._tokens, "accepted": self._accepted}
            yield {**delta, "units": [first, units]}
        yield from events


def _without_traceback(fault: ApiError) -> ApiError:
    """Return a copy of an error without its traceback, which would keep the whole request in memory."""
    return ApiError(fault.status, fault.text, param=fault.param, code=fault.code, retry=fault.retry)


def with_drafter_ids(pieces: Iterable[tuple[str, int]], answer: ResponseStream) -> list[Piece]:
    """Return the pieces with drafter numbers replaced by short node ids."""
    ids = {number: short_node_id(entry.node_id) for number, entry in answer.session.drafters.items()}
    return [(text, ids.get(number)) for text, number in pieces]


def figures(answer: ResponseStream) -> dict[str, Any]:
    """Return a response's finish reason, token usage and timings."""
    return {"finish": answer.finish, "usage": answer.usage(), "timings": answer.timings()}


def merge_pieces(pieces: Iterable[Piece]) -> list[Piece]:
    """Merge adjacent pieces from the same drafter."""
    return [
        ("".join(text for text, _ in group), drafter) for drafter, group in groupby(pieces, key=lambda piece: piece[1])
    ]
