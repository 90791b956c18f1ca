"""A session while it is read: its tokens as text, where that ends, and what it cost."""

from __future__ import annotations

import time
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
from reference_nodes.text.figures import Generation
from reference_nodes.text.parsing import Reader
from reference_nodes.text.pieces import Mute, Part, Piece, Pieces, Stream, pieces_of


@dataclass(frozen=True, slots=True)
class Said:
    """More tokens, and the text that is certain with them: what may begin a stop string waits for what follows."""

    pieces: tuple[Piece, ...]
    """each with the number of who proposed it; 0 is the target"""
    tokens: tuple[int, ...] = ()
    origins: bytes = b""
    """for each token who proposed it"""
    parts: tuple[Part, ...] = ()
    """the same pieces among those of thoughts and calls, in the order in which they were said"""

    @property
    def text(self) -> str:
        return "".join(text for text, _ in self.pieces)


class Judged(NamedTuple):
    """A token of the text, and what the target thought of it."""

    place: int
    """the character that its text begins at"""
    token: int
    said: Logprob


Item = Said | Interrupted | Resumed


class Reading:
    """An asynchronous iterator of what happens to one session.

    :param begin: clock of :func:`time.perf_counter` from which times count.
    :param stream: makes text of tokens; None: nobody wants any.
    :param stops: strings that end the text and are not part of it. The cluster is then to do no more.
    :param spare: seconds that a leader has to say what such a text cost; None: as long as it takes.
    :param reader: as of :class:`~reference_nodes.text.pieces.Pieces`, like ``specials``.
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
    ) -> None:
        self.begin = begin
        self.done = Generation()
        """what came so far"""
        self.finish: str | None = None
        """``stop`` or ``length``, once it is over"""
        self._node, self.session = node, session
        self._pieces = Pieces(stream or Mute(), stops, reader, specials)
        self._judged: list[tuple[int, Logprob]] = []
        """tokens with what the target thought of them, where that was asked for"""
        self._spare = spare

    async def begun(self) -> None:
        """Until the cluster has taken the request: what it refuses, it refuses before. Raises SessionFailed."""
        while self.session.started is None:
            self._note(await anext(self.session))

    def __aiter__(self) -> Reading:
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
                return self._take(item)
            self._note(item)
            if isinstance(item, Interrupted | Resumed):
                return item
        raise StopAsyncIteration

    def _note(self, item: SessionItem) -> None:
        self.done.note(item, time.perf_counter() - self.begin)

    def _take(self, block: Committed) -> Said:
        before, origins = self._pieces.tokens, block.origins or bytes(len(block.tokens))
        parts = self._pieces.sort(block.tokens, origins)
        self._judged += zip(block.tokens, block.logprobs)
        taken = self._pieces.tokens - before  # up to the end of a stop string
        said = Said(tuple(pieces_of(parts)), block.tokens[:taken], origins[:taken], tuple(parts))
        self._note(replace(block, tokens=said.tokens, origins=said.origins))
        return said

    def judged(self, begin: int = 0) -> list[Judged]:
        """The tokens whose text is out, from number ``begin`` on, where logprobs were asked for."""
        spoken = zip(self._pieces.places[begin:], self._pieces.spoken[begin:])
        return [Judged(place, *self._judged[number]) for place, number in spoken if number < len(self._judged)]

    def _end(self) -> Said:
        """The stream is over: what was held back belongs to it."""
        cut = self.done.finish in (Finish.LENGTH, Finish.CONTEXT_FULL)
        parts = self._pieces.end(cut)
        self.finish = "length" if cut and not self._pieces.stopped else "stop"
        self.done.stopped = self._pieces.stopped
        return Said(tuple(pieces_of(parts)), parts=tuple(parts))

    async def end_early(self) -> None:
        """The text is whole, as at a stop string: the cluster is to do no more, and to say what it did."""
        if self.finish is not None:
            return
        self.finish, self.done.stopped = "stop", True
        if self._spare is None:
            await self._rest()
            return
        with trio.move_on_after(self._spare), suppress(SessionFailed):  # the text is whole; only its figures are lost
            await self._rest()

    async def _rest(self) -> None:
        await end_session(self._node, self.session)
        async for item in self.session:
            if not isinstance(item, Committed):
                self._note(item)
