"""From trees to rows: computes what is missing of a session's tree, never in forwards of a size that has other bits."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import numpy as np

from dsdpmodels.base import BackendError, BadRequest, ContextFull, Counters, TreeRequest, check_tree

from .model import MAX_SEQUENCES, Context, Row
from .sessions import Session, Sessions
from .trees import closure, lay_out, split

PADDING = MAX_SEQUENCES - 1
"""The sequence of rows that only fill a forward up."""
MAX_LEAVES = MAX_SEQUENCES - 2
MAX_COPY_RATIO = 32
"""Positions that a fork may copy for each one that it saves from being computed."""


@dataclass(frozen=True, slots=True)
class Forward:
    """Sizes of a forward."""

    least: int
    """rows; smaller ones are padded"""
    most: int
    lone: int = 0
    """positions up to which a single row has the same bits without padding"""
    bulk: int = 0
    """rows of a long prefill, where more than `most` don't matter; 0: they do"""

    def pieces(self, rows: Sequence[Row]) -> Iterator[Sequence[Row]]:
        """What to compute together. Pieces are of about equal sizes: else a small one might be left."""
        quiet = next((number for number, row in enumerate(rows) if row.wanted), len(rows))
        if self.bulk > self.most and quiet > self.most:
            yield from _evenly(rows[:quiet], self.bulk)
            rows = rows[quiet:]
        yield from _evenly(rows, self.most)


def _evenly(rows: Sequence[Row], most: int) -> Iterator[Sequence[Row]]:
    pieces = -(-len(rows) // most)
    for piece in range(pieces):
        yield rows[piece * len(rows) // pieces : (piece + 1) * len(rows) // pieces]


class Engine:
    """Sessions over one model. Synchronous; one call at a time."""

    def __init__(
        self,
        sessions: Sessions[Context],
        forward: Forward,
        vocab_size: int,
        max_context: int,
        counters: Counters,
        capacity: int | None = None,
    ):
        """`capacity`: positions of all sessions that `sessions` has cells for, however they are spread."""
        self.counters, self._sessions, self._forward = counters, sessions, forward
        self.vocab_size, self.max_context, self.capacity = vocab_size, max_context, capacity

    @property
    def free_slots(self) -> int:
        """Cache positions that no session holds."""
        return self._sessions.free

    @property
    def max_sessions(self) -> int | None:
        """That are held at one time, where each takes memory whatever its length."""
        return self._sessions.most

    def cached(self, key: Hashable, prefix: Sequence[int]) -> int:
        """How many leading positions of `prefix` are computed."""
        session = self._sessions.get(key)
        return 0 if session is None else session.matching(prefix)

    def context_of(self, key: Hashable) -> Context | None:
        """That holds a session now."""
        session = self._sessions.get(key)
        return None if session is None else session.context

    def release(self, key: Hashable) -> None:
        """Forget a session."""
        self._sessions.drop(key)

    def rename(self, key: Hashable, new: Hashable) -> None:
        """What is computed of one session belongs to another from now on."""
        self._sessions.rename(key, new)

    def share(self, key: Hashable, source: Hashable, length: int) -> None:
        """Begin a session with a copy of the first `length` positions of another, if that fits and saves time."""
        self.release(key)
        other = self._sessions.get(source)
        if other is None or len(other.chain) > MAX_COPY_RATIO * length:
            return
        length = min(length, len(other.chain))
        with suppress(BackendError):  # Without the copy, the session prefills these positions.
            self._sessions.fork(key, source, length + self._forward.least, lambda copy: self._rewind(copy, length))

    def _rewind(self, session: Session[Context], length: int) -> None:
        """Cut a session to at most `length` positions."""
        session.context.cut(0, length)
        del session.chain[length:]

    def prefill(self, key: Hashable, prefix: Sequence[int], budget: int) -> int:
        """Compute at most `budget` more positions of `prefix`; returns how many are computed."""
        have = self.cached(key, prefix)
        check_tree(prefix, (), (), self.vocab_size, have)
        if budget < 0:
            raise BadRequest(f"negative budget {budget}")
        self._check_length(len(prefix))
        end = min(len(prefix), have + budget)
        if end > have:
            self._read(key, prefix, have, end)
        return end

    def logits(
        self, requests: Sequence[TreeRequest], wanted: Sequence[Collection[int]]
    ) -> list[Mapping[int, np.ndarray]]:
        """For each request the logits of its wanted nodes: float32 [vocab_size] each, read-only."""
        sessions = self._sessions.reserve(self._needs(requests, wanted))
        return [self._score(session, request, nodes) for session, request, nodes in zip(sessions, requests, wanted)]

    def _read(self, key: Hashable, prefix: Sequence[int], have: int, end: int) -> None:
        (session,) = self._sessions.reserve({key: end + self._forward.least})
        last = len(prefix) - 1  # whose logits the next request asks for
        self._extend(key, session, have, [Row(int(prefix[at]), at, (0,), at == last) for at in range(have, end)])

    def _needs(self, requests: Sequence[TreeRequest], wanted: Sequence[Collection[int]]) -> dict[Hashable, int]:
        """Cells by session."""
        needs: dict[Hashable, int] = {}
        for request, nodes in zip(requests, wanted):
            needed = self._check(request, nodes)
            if request.key in needs:
                raise BadRequest("two requests of one call have the same session key")
            needs[request.key] = len(request.prefix) + len(needed) - 1 + self._forward.least
        return needs

    def _check(self, request: TreeRequest, wanted: Collection[int]) -> list[int]:
        """The nodes to compute."""
        known = self.cached(request.key, request.prefix)
        check_tree(request.prefix, request.tokens, request.parents, self.vocab_size, known)
        for node in wanted:
            if not 0 <= node <= len(request.tokens):
                raise BadRequest(f"node {node} is not in the tree: it has nodes 0..{len(request.tokens)}")
        needed, depth = closure(request.parents, wanted), {0: 0}
        for node in needed[1:]:
            depth[node] = depth[request.parents[node - 1]] + 1
        self._check_length(len(request.prefix) + max(depth.values()))
        return needed

    def _check_length(self, length: int) -> None:
        if length > self.max_context:
            raise ContextFull(f"a path of {length} positions exceeds max_context {self.max_context}")

    def _score(self, session: Session[Context], request: TreeRequest, wanted: Collection[int]) -> dict[int, np.ndarray]:
        found: dict[int, np.ndarray] = {}
        for nodes in split(request.parents, wanted, MAX_LEAVES):
            found |= self._part(session, request, nodes, set(wanted) & set(nodes))
        return found

    def _part(
        self, session: Session[Context], request: TreeRequest, nodes: Sequence[int], wanted: Collection[int]
    ) -> dict[int, np.ndarray]:
        layout, end = lay_out(request.parents, nodes), len(request.prefix) - 1
        chain = [*map(int, request.prefix), *(int(request.tokens[node - 1]) for node in layout.trunk[1:])]
        asked = {end + depth for depth, node in enumerate(layout.trunk) if node in wanted}
        have = min([session.matching(chain), *(at for at in asked if at not in session.logits)])

        depth = {node: index for index, node in enumerate(layout.trunk)}
        reach = [end + fork for fork in layout.forks]  # how many positions of the chain each leaf sees
        rows = [
            Row(chain[at], at, (0, *(leaf for leaf, seen in enumerate(reach, 1) if at < seen)), at in asked)
            for at in range(have, len(chain))
        ]
        for node in layout.twigs:
            depth[node] = depth[request.parents[node - 1]] + 1
            leaves = [leaf + 1 for leaf in layout.seen_by[node]]
            rows.append(Row(int(request.tokens[node - 1]), end + depth[node], leaves, node in wanted))
        kept = {at: logits for at, logits in session.logits.items() if end <= at < have}
        if rows:
            with self._rewriting(request.key, session, have) as context:
                for leaf, seen in enumerate(reach, 1):
                    context.share(0, leaf, min(have, seen))
                computed = iter(self._compute(context, rows))
                for leaf in range(1, len(reach) + 1):
                    context.cut(leaf)
            session.chain = chain
            kept |= {at: next(computed) for at in range(have, len(chain)) if at in asked}
            session.logits = kept
        found = {node: kept[end + index] for index, node in enumerate(layout.trunk) if node in wanted}
        return found | {node: next(computed) for node in layout.twigs if node in wanted}

    def _extend(self, key: Hashable, session: Session[Context], have: int, rows: Sequence[Row]) -> None:
        """Put rows of sequence 0 behind the first `have` positions."""
        with self._rewriting(key, session, have) as context:
            computed = self._compute(context, rows)
        session.chain += [row.token for row in rows]
        session.logits = {row.position: logits for row, logits in zip([row for row in rows if row.wanted], computed)}

    @contextmanager
    def _rewriting(self, key: Hashable, session: Session[Context], have: int) -> Iterator[Context]:
        """The session's context, cut to `have` positions."""
        with self._guarded(key):
            self._rewind(session, have)
            yield session.context

    @contextmanager
    def _guarded(self, key: Hashable) -> Iterator[None]:
        """If the block fails, the session is forgotten: nobody knows what its cells hold then."""
        try:
            yield
        except BaseException:
            self._sessions.drop(key)
            raise

    def _least(self, rows: Sequence[Row]) -> int:
        """Up to how many these are padded."""
        return 1 if len(rows) == 1 and rows[0].position < self._forward.lone else self._forward.least

    def _count(self, rows: Sequence[Row]) -> None:
        self.counters.forwards += 1
        self.counters.rows += len(rows)
        self.counters.head_rows += sum(row.wanted for row in rows)

    def _compute(self, context: Context, rows: Sequence[Row]) -> list[np.ndarray]:
        """The wanted logits, in order."""
        least = self._least(rows)
        found: list[np.ndarray] = []
        for part in self._forward.pieces(rows):
            context.decode(padded(part, least))
            if len(part) < least:
                context.cut(PADDING)
            found += [context.logits(number) for number, row in enumerate(part) if row.wanted]
            self._count(part)
        return found


def padded(rows: Sequence[Row], least: int) -> list[Row]:
    """`rows` first, then as many more as make `least`. If logits are wanted, then of as many rows: the last layer and
    the head compute these only, and are as particular about their number.
    """
    full = [*rows, *(Row(0, position, (PADDING,), False) for position in range(least - len(rows)))]
    missing = least - sum(row.wanted for row in full)
    if missing < least:
        for number, row in enumerate(full):
            if missing > 0 and not row.wanted:
                full[number], missing = row._replace(wanted=True), missing - 1
    return full
