"""A drafter that generates text and retokenizes it with the target's tokenizer."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np

from dsdpmodels.files.tokens import Text

from ..base import Candidates, Counters, ExpandRequest, check_tree

TOKENS_PER_REQUEST = 8
"""Number of tokens requested from the text generator at once."""
OVERLAP_TOKENS = 8
"""Number of trailing tokens that are retokenized with the new text, since a word may span the boundary."""


class TextGenerator(Protocol):
    """A source of text continuations."""

    name: str
    max_context: int

    def write(self, key: Hashable, text: str, tokens: int) -> str:
        """Return a likely continuation of ``text``, about ``tokens`` long in its own vocabulary. May be empty."""
        ...

    def release(self, key: Hashable) -> None: ...


@dataclass(slots=True)
class _Session:
    """A session's latest draft: the tokens ``draft`` continue the tokens ``prefix``."""

    prefix: list[int] = field(default_factory=list)
    draft: list[int] = field(default_factory=list)


class TranslatingDraft:
    """A drafter (see `DraftBackend`) over a :class:`TextGenerator`.

    :param text: the target's tokenizer.
    """

    def __init__(self, writer: TextGenerator, text: Text, vocab_size: int) -> None:
        self.name, self.max_context, self.vocab_size = writer.name, writer.max_context, vocab_size
        self.counters = Counters()
        self._generator, self._text = writer, text
        self._sessions: dict[Hashable, _Session] = {}

    def expand(self, requests: Sequence[ExpandRequest]) -> list[list[Candidates]]:
        """Return one candidate token, or none, for each requested tree node. Raises BadRequest."""
        results = []
        for request in requests:
            check_tree(request.prefix, request.tokens, request.parents, self.vocab_size)
            session = self._sessions.setdefault(request.key, _Session())
            results.append([self._candidates(request.key, session, _path(request, node)) for node in request.nodes])
        return results

    def release(self, key: Hashable) -> None:
        """Release the session's state."""
        if self._sessions.pop(key, None) is not None:
            self._generator.release(key)

    def _candidates(self, key: Hashable, session: _Session, path: list[int]) -> Candidates:
        found = _next_token(session, path)
        if found is None:
            session.prefix, session.draft = path, self._propose(key, path)
            found = _next_token(session, path)
        ids = [] if found is None else [found]
        return Candidates(np.array(ids, np.int32), np.zeros(len(ids), np.float32))

    def _propose(self, key: Hashable, path: list[int]) -> list[int]:
        """Return the generated continuation of ``path`` as target tokens."""
        # Detokenize the path, and continue it as text.
        continuation = self._generator.write(key, self._text.whole(path), TOKENS_PER_REQUEST)
        self.counters.forwards += 1
        self.counters.rows += TOKENS_PER_REQUEST
        if not continuation:
            return []
        tail = path[-OVERLAP_TOKENS:]
        ids = self._text.encode(self._text.whole(tail) + continuation, begin=False)
        draft = ids[len(tail) :] if ids[: len(tail)] == tail else self._text.encode_more(continuation)
        return [token for token in draft if token < self.vocab_size]


def _next_token(session: _Session, path: list[int]) -> int | None:
    """Return the token that follows ``path`` in the latest draft, or None if that draft does not cover it."""
    ahead = len(path) - len(session.prefix)
    if not 0 <= ahead < len(session.draft) or path[: len(session.prefix)] != session.prefix:
        return None
    return session.draft[ahead] if path[len(session.prefix) :] == session.draft[:ahead] else None


def _path(request: ExpandRequest, node: int) -> list[int]:
    """Return the prefix followed by the tokens on the path to a tree node."""
    path: list[int] = []
    while node:
        path.append(int(request.tokens[node - 1]))
        node = request.parents[node - 1]
    return [*map(int, request.prefix), *path[::-1]]
