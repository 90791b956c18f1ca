"""A drafter that generates text and retokenizes it with the target's tokenizer."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np

from dsdpmodels.files.tokens import Text

from ..base import Candidates, Counters, ExpandRequest, check_tree

AHEAD = 8
"""Number of tokens requested from a writer at once."""
SEAM = 8
"""Number of trailing tokens that are retokenized with the new text, since a word may span the boundary."""


class Writer(Protocol):
    """A source of text continuations."""

    name: str
    max_context: int

    def write(self, key: Hashable, text: str, tokens: int) -> str:
        """Return a likely continuation of ``text``, about ``tokens`` long in its own vocabulary. May be empty."""
        ...

    def release(self, key: Hashable) -> None: ...


@dataclass(slots=True)
class _Session:
    """A session's latest draft: the tokens ``said`` continue the tokens ``after``."""

    after: list[int] = field(default_factory=list)
    said: list[int] = field(default_factory=list)


class TranslatingDraft:
    """A drafter (see `DraftBackend`) over a :class:`Writer`.

    :param text: the target's tokenizer.
    """

    def __init__(self, writer: Writer, text: Text, vocab_size: int) -> None:
        self.name, self.max_context, self.vocab_size = writer.name, writer.max_context, vocab_size
        self.counters = Counters()
        self._writer, self._text = writer, text
        self._sessions: dict[Hashable, _Session] = {}

    def expand(self, requests: Sequence[ExpandRequest]) -> list[list[Candidates]]:
        """Return one candidate token, or none, for each requested tree node. Raises BadRequest."""
        answers = []
        for request in requests:
            check_tree(request.prefix, request.tokens, request.parents, self.vocab_size)
            session = self._sessions.setdefault(request.key, _Session())
            answers.append([self._candidates(request.key, session, _path(request, node)) for node in request.nodes])
        return answers

    def release(self, key: Hashable) -> None:
        """Release the session's state."""
        if self._sessions.pop(key, None) is not None:
            self._writer.release(key)

    def _candidates(self, key: Hashable, session: _Session, path: list[int]) -> Candidates:
        found = _next(session, path)
        if found is None:
            session.after, session.said = path, self._propose(key, path)
            found = _next(session, path)
        ids = [] if found is None else [found]
        return Candidates(np.array(ids, np.int32), np.zeros(len(ids), np.float32))

    def _propose(self, key: Hashable, path: list[int]) -> list[int]:
        """Return the writer's continuation of ``path`` as target tokens."""
        written = self._writer.write(key, self._text.whole(path), AHEAD)
        self.counters.forwards += 1
        self.counters.rows += AHEAD
        if not written:
            return []
        tail = path[-SEAM:]
        ids = self._text.encode(self._text.whole(tail) + written, begin=False)
        draft = ids[len(tail) :] if ids[: len(tail)] == tail else self._text.encode_more(written)
        return [token for token in draft if token < self.vocab_size]


def _next(session: _Session, path: list[int]) -> int | None:
    """Return the token that follows ``path`` in the latest draft, or None if that draft does not cover it."""
    ahead = len(path) - len(session.after)
    if not 0 <= ahead < len(session.said) or path[: len(session.after)] != session.after:
        return None
    return session.said[ahead] if path[len(session.after) :] == session.said[:ahead] else None


def _path(request: ExpandRequest, node: int) -> list[int]:
    """Return the prefix followed by the tokens on the path to a tree node."""
    path: list[int] = []
    while node:
        path.append(int(request.tokens[node - 1]))
        node = request.parents[node - 1]
    return [*map(int, request.prefix), *path[::-1]]
