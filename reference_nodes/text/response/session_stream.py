"""Consume a session's token stream: decode it to text, apply stop strings, and collect statistics."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

import trio

from dsdproto.registry import Finish
from dsdproto.roles.client import Committed, Interrupted, Resumed
from dsdproto.wire.logprobs import Logprob
from reference_nodes.client import end_session
from reference_nodes.running import Node
from reference_nodes.sessions import Item as SessionItem
from reference_nodes.sessions import Session, SessionFailed
from reference_nodes.text.parsing import Reader
from reference_nodes.text.parsing.output_decoder import (
    NullDetokenizer,
    OutputDecoder,
    OutputPart,
    Piece,
    Stream,
    pieces_of,
)
from reference_nodes.text.response.session_stats import Generation


@dataclass(frozen=True, slots=True)
class TextDelta:
    """Newly committed tokens, and the text that they make final. A possible start of a stop string is held back."""

    pieces: tuple[Piece, ...]
    """Pairs of a text and the number of the drafter that proposed it; 0 stands for the target model."""
    tokens: tuple[int, ...] = ()
    origins: bytes = b""
    """The drafter number of each token."""
    parts: tuple[OutputPart, ...] = ()
    """The same text interleaved with reasoning and tool calls, in output order."""

    @property
    def text(self) -> str:
        return "".join(text for text, _ in self.pieces)


class ScoredToken(NamedTuple):
    """A token of the text, with the target's log probabilities for it."""

    place: int
    """Character offset of the token in the text."""
    token: int
    said: Logprob


Item = TextDelta | Interrupted | Resumed


class SessionStream:
    """An async iterator over the events of one session.

    :param begin: the :func:`time.perf_counter` value that times are measured from.
    :param stream: detokenizer; None produces no text.
    :param stops: strings that end the text and are not part of it. They also end the session.
    :param spare: seconds to wait for the leader's statistics after a stop string; None waits indefinitely.
    :param reader: separates reasoning and tool calls from text; None treats everything as text.
    :param specials: the text of each special token, by ID.
    :param min_tokens: number of tokens before a stop string can end the text.
    """

    def __init__(
        self,
        node: Node,
        session: Session,
        begin: float,
        stream: Stream | None = None,
        stops: Sequence[str] = (),
        spare: float | None = None,
        reader: Reader | None = None,
        specials: Mapping[int, str] | None = None,
        min_tokens: int = 0,
    ) -> None:
        self.begin = begin
        self.done = Generation()
        """The results so far."""
        self.finish: str | None = None
        """Finish reason, ``stop`` or ``length``, once the response has ended."""
        self._node, self.session = node, session
        self._pieces = OutputDecoder(stream or NullDetokenizer(), stops, reader, specials, min_tokens)
        """Converts tokens to text, reasoning and tool calls, and detects stop strings."""
        self._logprobs: list[tuple[int, Logprob]] = []
        """Tokens with their log probabilities, if those were requested."""
        self._stats_timeout_s = spare

    async def begun(self) -> None:
        """Wait until the cluster has accepted the request; any rejection comes before that. Raises SessionFailed."""
        while self.session.started is None:
            self._record_stats(await anext(self.session))

    def __aiter__(self) -> SessionStream:
        return self

    async def __anext__(self) -> Item:
        """Raises :class:`~reference_nodes.sessions.SessionFailed`."""
        while self.finish is None:
            if self._pieces.stopped:
                await self.end_early()
                break
            try:
                item = await anext(self.session)
            except StopAsyncIteration:
                return self._end()
            if isinstance(item, Committed):
                return self._decode_block(item)
            self._record_stats(item)
            if isinstance(item, Interrupted | Resumed):
                return item
        raise StopAsyncIteration

    def _record_stats(self, item: SessionItem) -> None:
        self.done.note(item, time.perf_counter() - self.begin)

    def _decode_block(self, block: Committed) -> TextDelta:
        """Decode a block of committed tokens, and drop those that follow a stop string."""
        before, origins = self._pieces.tokens, block.origins or bytes(len(block.tokens))
        parts = self._pieces.sort(block.tokens, origins)
        self._logprobs += zip(block.tokens, block.logprobs)
        num_tokens = self._pieces.tokens - before  # up to the end of a stop string
        delta = TextDelta(tuple(pieces_of(parts)), block.tokens[:num_tokens], origins[:num_tokens], tuple(parts))
        self._record_stats(replace(block, tokens=delta.tokens, origins=delta.origins))
        return delta

    def judged(self, begin: int = 0) -> list[ScoredToken]:
        """Return the released tokens with their log probabilities, from index ``begin`` on, if those were requested."""
        if not self._logprobs:
            return []
        released = zip(self._pieces.places[begin:], self._pieces.spoken[begin:])
        return [
            ScoredToken(offset, *self._logprobs[number]) for offset, number in released if number < len(self._logprobs)
        ]

    def scored_tokens(self, begin: int = 0) -> list[ScoredToken]:
        """Like :meth:`judged`, but including the tokens that have no text, such as the stop token."""
        spoken, places = self._pieces.spoken, self._pieces.places
        end = self._pieces.tokens if self.finish is not None else spoken[-1] + 1 if spoken else 0
        found = []
        for number in range(begin, min(end, len(self._logprobs))):
            index = bisect_left(spoken, number)
            offset = places[index] if index < len(places) else self._pieces.length
            found.append(ScoredToken(offset, *self._logprobs[number]))
        return found

    def _end(self) -> TextDelta:
        """Set the finish reason at the end of the stream, and return the text that was held back."""
        truncated = self.done.finish in (Finish.LENGTH, Finish.CONTEXT_FULL)
        parts = self._pieces.end(truncated)
        self.finish = "length" if truncated and not self._pieces.stopped else "stop"
        self.done.stopped = self._pieces.stopped
        return TextDelta(tuple(pieces_of(parts)), parts=tuple(parts))

    async def end_early(self) -> None:
        """End the session because the text is complete, as at a stop string, and collect its statistics."""
        if self.finish is not None:
            return
        self.finish, self.done.stopped = "stop", True
        if self._stats_timeout_s is None:
            await self._drain()
            return
        with (
            trio.move_on_after(self._stats_timeout_s),
            suppress(SessionFailed),
        ):  # A failure now loses only the statistics.
            await self._drain()

    async def _drain(self) -> None:
        await end_session(self._node, self.session)
        async for item in self.session:
            if not isinstance(item, Committed):
                self._record_stats(item)
