"""Tokens to the parts of an answer, each with who proposed it: thoughts first, then calls, then stop strings.

A stop string ends the text wherever its tokens begin, but never a thought or a call.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from reference_nodes.text.parsing import Calls, Kind, Reader, Span
from reference_nodes.text.parsing import overlap as overlap

Piece = tuple[str, int]
"""Text, and the number of who proposed it; 0 is the target."""


class Part(NamedTuple):
    """A piece of a thought, of the text or of a call."""

    kind: Kind
    text: str
    origin: int = 0
    """who proposed a thought or text; 0 is the target"""


def pieces_of(parts: Iterable[Part], kind: Kind = Kind.TEXT) -> list[Piece]:
    """The parts of one kind."""
    return [(part.text, part.origin) for part in parts if part.kind is kind]


class Stream(Protocol):
    """Ids in, text out as soon as it is certain."""

    def push(self, ids: Sequence[int]) -> str: ...

    def finish(self) -> str: ...


class Mute:
    """For who wants no text."""

    def push(self, ids: Sequence[int]) -> str:
        return ""

    def finish(self) -> str:
        return ""


@dataclass(slots=True)
class _Chunk:
    """Text that became certain with one token."""

    end: int
    """in all that the reader got"""
    origin: int
    special: str
    """its text, where it is a special token: that may be a mark or a stop string, and is never shown"""
    tokens: range
    """that it took, by their numbers in the answer; empty once they are counted"""


class Pieces:
    """Committed tokens in, parts out as soon as they are certain.

    :param stops: strings that end the text and are not part of it; none of them empty.
    :param reader: tells thoughts and calls from text; None: all is text.
    :param specials: as :attr:`~reference_nodes.text.vocabulary.Vocabulary.specials`.
    """

    def __init__(
        self,
        stream: Stream,
        stops: Sequence[str] = (),
        reader: Reader | None = None,
        specials: Mapping[int, str] | None = None,
    ) -> None:
        self._stream, self._reader, self._specials = stream, reader, specials or {}
        self._cutter, self._stops = StopCutter(stops), "\0".join(stops)
        self._chunks: deque[_Chunk] = deque()
        """that the reader may still hold"""
        self._waiting: deque[tuple[str, _Chunk]] = deque()
        """pushed into the cutter, and not out yet"""
        self._read = self._chunked = self._length = 0
        """characters that the reader got; tokens that these took; characters of the text that are out"""
        self.places: list[int] = []
        """for each token whose text is out, at which character that begins"""
        self.spoken: list[int] = []
        """the numbers of those tokens in the answer"""
        self.calls = Calls()
        self.tokens = self.accepted = self.thought_tokens = 0
        """of the answer, up to the stop string's last one; of them those that were drafted, and those of thoughts"""

    @property
    def stopped(self) -> bool:
        """Whether a stop string has ended the text: no more comes."""
        return self._cutter.found is not None

    @property
    def stop(self) -> str | None:
        """The stop string that did."""
        return self._cutter.found

    def push(self, tokens: Sequence[int], origins: Sequence[int] = b"") -> list[Piece]:
        """The text of :meth:`sort`."""
        return pieces_of(self.sort(tokens, origins))

    def finish(self) -> list[Piece]:
        """The text of :meth:`end`."""
        return pieces_of(self.end())

    def sort(self, tokens: Sequence[int], origins: Sequence[int] = b"") -> list[Part]:
        """:param origins: for each token who proposed it; empty: nobody knows."""
        out: list[Part] = []
        # Token by token: where a text ends must not depend on the blocks that it came in.
        for token, origin in zip(tokens, origins or bytes(len(tokens))):
            if self.stopped:
                break
            self.tokens += 1
            self.accepted += origin != 0
            if (special := self._specials.get(token)) is None:
                out += self._feed(self._stream.push([token]), origin)
            elif special in self._stops or (self._reader is not None and self._reader.wants(special)):
                out += self._feed(special, origin, special)
        return out

    def end(self, cut: bool = False) -> list[Part]:
        """What was held back, at the end of the stream. ``cut``: the model had more to say."""
        if self.stopped:
            return []
        out = self._feed(self._stream.finish(), 0)
        out += self._sorted(self._reader.finish(cut) if self._reader else ())
        return out + self._release(self._cutter.finish())

    def _feed(self, text: str, origin: int, special: str = "") -> list[Part]:
        if not text:
            return []
        spans = self._reader.push(text) if self._reader else [Span(Kind.TEXT, text, self._read)]
        self._read += len(text)
        self._chunks.append(_Chunk(self._read, origin, special, range(self._chunked, self.tokens)))
        self._chunked = self.tokens
        return self._sorted(spans)

    def _sorted(self, spans: Iterable[Span]) -> list[Part]:
        out: list[Part] = []
        for kind, text, at in spans:
            if kind is not Kind.TEXT:
                out += self._release(self._cutter.finish())
            if self.stopped:
                break
            if kind not in (Kind.TEXT, Kind.THOUGHT):
                self.calls.add(kind, text)
                out.append(Part(kind, text))
                continue
            for piece, chunk in self._by_chunks(text, at):
                if kind is Kind.THOUGHT:
                    self.thought_tokens, chunk.tokens = self.thought_tokens + len(chunk.tokens), range(0)
                    out += [] if chunk.special else [Part(kind, piece, chunk.origin)]
                elif chunk.special in self._stops:
                    self._waiting.append((piece, chunk))
                    out += self._release(self._cutter.push(piece))
        return out

    def _by_chunks(self, text: str, at: int) -> Iterator[tuple[str, _Chunk]]:
        while text:
            while self._chunks[0].end <= at:
                self._chunks.popleft()
            piece = text[: self._chunks[0].end - at]
            yield piece, self._chunks[0]
            text, at = text[len(piece) :], at + len(piece)

    def _release(self, text: str) -> list[Part]:
        """Give text that is certain back to who proposed it."""
        found, left = [], len(text)
        while left:
            piece, chunk = self._waiting.popleft()
            if len(piece) > left:
                self._waiting.appendleft((piece[left:], chunk))
            piece, left = piece[:left], max(left - len(piece), 0)
            if not chunk.special:
                self.places += [self._length] * len(chunk.tokens)
                self.spoken += chunk.tokens
                self._length, chunk.tokens = self._length + len(piece), range(0)
                found.append(Part(Kind.TEXT, piece, chunk.origin))
        return found


class StopCutter:
    """Text in, text out; what may be the beginning of a stop string waits for the rest.

    The text ends before the stop string that is complete first; of those that end together, before the longest. So the
    result depends on the text alone and not on how it was cut into pieces: drafts change the pieces.
    """

    def __init__(self, stops: Sequence[str]) -> None:
        """:param stops: none of them empty."""
        self._stops = tuple(stops)
        self._reach = max(map(len, self._stops), default=1) - 1
        self._held = ""
        self.found: str | None = None
        """the stop string that ended the text; after that nothing more comes out"""

    def push(self, text: str) -> str:
        """The text that is certain by now; may be empty."""
        if self.found is not None:
            return ""
        text = self._held + text
        ends = [(at + len(stop), at, stop) for stop in self._stops if (at := text.find(stop)) >= 0]
        if ends:
            _, at, self.found = min(ends)
            self._held = ""
            return text[:at]
        held = next((n for n in range(min(self._reach, len(text)), 0, -1) if self._may_begin(text[-n:])), 0)
        self._held = text[len(text) - held :]
        return text[: len(text) - held]

    def finish(self) -> str:
        """What was held back, at the end of the stream."""
        held, self._held = self._held, ""
        return held

    def _may_begin(self, tail: str) -> bool:
        return any(stop.startswith(tail) for stop in self._stops)
