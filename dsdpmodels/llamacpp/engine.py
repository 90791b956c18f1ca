"""Compute the uncached rows of draft trees in llama.cpp, using only batch sizes that give bit-identical logits.

A session's cached tokens are llama.cpp's sequence 0. The deepest branch of a tree extends that sequence and stays
cached. The other branches use one temporary sequence per leaf; see :mod:`.trees`.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import numpy as np

from dsdpmodels.base import BackendError, BadRequest, ContextFull, Counters, TreeRequest, check_tree
from dsdproto.policy.batching import PREFILL_CHUNK

from .model import MAX_SEQUENCES, Context, Row
from .sessions import Session, Sessions
from .trees import closure, lay_out, split

PADDING = MAX_SEQUENCES - 1
"""The sequence id of padding rows."""
MAX_LEAVES = MAX_SEQUENCES - 2  # all except sequence 0 and the padding sequence
MAX_COPY_RATIO = 32
"""Maximum positions that a fork may copy for each position that it avoids recomputing."""


@dataclass(frozen=True, slots=True)
class Forward:
    """The batch sizes allowed in a forward pass."""

    least: int
    """Minimum rows; smaller batches are padded."""
    most: int
    """Maximum rows; larger batches are split."""
    lone: int = 0
    """The position up to which a single row is bit-identical without padding."""
    bulk: int = 0
    """Maximum rows in a long prefill, if it may exceed `most`; otherwise 0."""
    multiple: int = 1
    """Prefill chunks are rounded down to a multiple of this many rows, except for the last."""

    def pieces(self, rows: Sequence[Row]) -> Iterator[Sequence[Row]]:
        """Split rows into batches of about equal size, which avoids a small remainder."""
        first_with_logits = next((number for number, row in enumerate(rows) if row.wanted), len(rows))
        if self.bulk > self.most and first_with_logits > self.most:
            yield from _split_evenly(rows[:first_with_logits], self.bulk)
            rows = rows[first_with_logits:]
        yield from _split_evenly(rows, self.most)


def _split_evenly(rows: Sequence[Row], max_rows: int) -> Iterator[Sequence[Row]]:
    num_batches = -(-len(rows) // max_rows)
    for index in range(num_batches):
        yield rows[index * len(rows) // num_batches : (index + 1) * len(rows) // num_batches]


class Engine:
    """Runs the sessions of one model. Synchronous; one call at a time."""

    def __init__(
        self,
        sessions: Sessions[Context],
        forward: Forward,
        vocab_size: int,
        max_context: int,
        counters: Counters,
        capacity: int | None = None,
    ):
        """`capacity`: the total positions that `sessions` can hold, however they are distributed among sessions."""
        self.counters, self._sessions, self._forward = counters, sessions, forward
        self.vocab_size, self.max_context, self.capacity = vocab_size, max_context, capacity

    @property
    def free_slots(self) -> int:
        """Cache positions that no session holds."""
        return self._sessions.free

    @property
    def max_sessions(self) -> int | None:
        """Maximum concurrent sessions, if each needs a fixed amount of memory; otherwise None."""
        return self._sessions.most

    @property
    def prefill_chunk(self) -> int:
        """The most positions to prefill in one call."""
        return self._forward.bulk or PREFILL_CHUNK

    def cached(self, key: Hashable, prefix: Sequence[int]) -> int:
        """Return how many leading positions of `prefix` are cached."""
        session = self._sessions.get(key)
        return 0 if session is None else session.matching(prefix)

    def context_of(self, key: Hashable) -> Context | None:
        """Return the context that currently holds a session, or None."""
        session = self._sessions.get(key)
        return None if session is None else session.context

    def release(self, key: Hashable) -> None:
        """Release a session's cache."""
        self._sessions.drop(key)

    def rename(self, key: Hashable, new: Hashable, length: int | None = None) -> None:
        """Transfer the cache of session `key` to session `new`, and free all positions from `length` on."""
        self._sessions.rename(key, new)
        session = self._sessions.get(new)
        if session is None or length is None or length >= len(session.chain):
            return
        with suppress(BackendError), self._guarded(new):  # After a failure, the next request prefills again.
            self._rewind(session, length)
            session.logits = {at: row for at, row in session.logits.items() if at < len(session.chain)}
            self._sessions.shrink(session, length + self._forward.least)

    def share(self, key: Hashable, source: Hashable, length: int) -> None:
        """Start a session with a copy of the first `length` positions of another, if that fits and saves time."""
        self.release(key)
        other = self._sessions.get(source)
        if other is None or len(other.chain) > MAX_COPY_RATIO * length:
            return
        length = min(length, len(other.chain))
        with suppress(BackendError):  # Without the copy, the session prefills these positions.
            self._sessions.fork(key, source, length + self._forward.least, lambda copy: self._rewind(copy, length))

    def _rewind(self, session: Session[Context], length: int) -> None:
        """Truncate a session to at most `length` positions."""
        session.context.cut(0, length)
        del session.chain[length:]

    def prefill(self, key: Hashable, prefix: Sequence[int], budget: int) -> int:
        """Compute at most `budget` more positions of `prefix`; returns how many are computed."""
        num_cached = self.cached(key, prefix)
        check_tree(prefix, (), (), self.vocab_size, num_cached)
        if budget < 0:
            raise BadRequest(f"negative budget {budget}")
        self._check_length(len(prefix))
        if self._forward.multiple < budget < len(prefix) - num_cached:
            budget -= budget % self._forward.multiple
        end = min(len(prefix), num_cached + budget)
        if end > num_cached:
            self._read(key, prefix, num_cached, end)
        return end

    def logits(
        self, requests: Sequence[TreeRequest], wanted: Sequence[Collection[int]]
    ) -> list[Mapping[int, np.ndarray]]:
        """Return the logits of each request's wanted nodes: float32 [vocab_size] each, read-only."""
        sessions = self._sessions.reserve(self._needs(requests, wanted))
        return [self._score(session, request, nodes) for session, request, nodes in zip(sessions, requests, wanted)]

    def _read(self, key: Hashable, prefix: Sequence[int], num_cached: int, end: int) -> None:
        """Prefill the positions of `prefix` from `num_cached` up to `end`."""
        (session,) = self._sessions.reserve({key: end + self._forward.least})
        last = len(prefix) - 1  # the next request needs this position's logits
        self._extend(
            key, session, num_cached, [Row(int(prefix[at]), at, (0,), at == last) for at in range(num_cached, end)]
        )

    def _needs(self, requests: Sequence[TreeRequest], wanted: Sequence[Collection[int]]) -> dict[Hashable, int]:
        """Validate the requests, and return the cache cells that each session needs."""
        needs: dict[Hashable, int] = {}
        for request, nodes in zip(requests, wanted):
            needed = self._check(request, nodes)
            if request.key in needs:
                raise BadRequest("two requests of one call have the same session key")
            needs[request.key] = len(request.prefix) + len(needed) - 1 + self._forward.least
        return needs

    def _check(self, request: TreeRequest, wanted: Collection[int]) -> list[int]:
        """Validate a request, and return the nodes to compute."""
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
            found |= self._score_subtree(session, request, nodes, set(wanted) & set(nodes))
        return found

    def _score_subtree(
        self, session: Session[Context], request: TreeRequest, nodes: Sequence[int], wanted: Collection[int]
    ) -> dict[int, np.ndarray]:
        """Compute a subtree whose leaves each get a sequence, and return the logits of its wanted nodes."""
        layout, end = lay_out(request.parents, nodes), len(request.prefix) - 1
        # The prefix and the deepest branch form sequence 0.
        chain = [*map(int, request.prefix), *(int(request.tokens[node - 1]) for node in layout.trunk[1:])]
        logits_at = {end + depth for depth, node in enumerate(layout.trunk) if node in wanted}
        num_cached = min([session.matching(chain), *(at for at in logits_at if at not in session.logits)])

        depth = {node: index for index, node in enumerate(layout.trunk)}
        reach = [end + fork for fork in layout.forks]  # how many positions of the chain each leaf sees
        rows = [
            Row(chain[at], at, (0, *(leaf for leaf, visible in enumerate(reach, 1) if at < visible)), at in logits_at)
            for at in range(num_cached, len(chain))
        ]
        for node in layout.twigs:  # nodes off the deepest branch
            depth[node] = depth[request.parents[node - 1]] + 1
            leaves = [leaf + 1 for leaf in layout.seen_by[node]]
            rows.append(Row(int(request.tokens[node - 1]), end + depth[node], leaves, node in wanted))
        trunk_logits = {at: logits for at, logits in session.logits.items() if end <= at < num_cached}
        if rows:
            with self._rewriting(request.key, session, num_cached) as context:
                for leaf, visible in enumerate(reach, 1):
                    context.share(0, leaf, min(num_cached, visible))
                computed = iter(self._compute(context, rows))
                for leaf in range(1, len(reach) + 1):
                    context.cut(leaf)
            session.chain = chain
            trunk_logits |= {at: next(computed) for at in range(num_cached, len(chain)) if at in logits_at}
            session.logits = trunk_logits
        found = {node: trunk_logits[end + index] for index, node in enumerate(layout.trunk) if node in wanted}
        return found | {node: next(computed) for node in layout.twigs if node in wanted}

    def _extend(self, key: Hashable, session: Session[Context], num_cached: int, rows: Sequence[Row]) -> None:
        """Append rows to sequence 0 after its first `num_cached` positions."""
        with self._rewriting(key, session, num_cached) as context:
            computed = self._compute(context, rows)
        session.chain += [row.token for row in rows]
        session.logits = {row.position: logits for row, logits in zip([row for row in rows if row.wanted], computed)}

    @contextmanager
    def _rewriting(self, key: Hashable, session: Session[Context], num_cached: int) -> Iterator[Context]:
        """Yield the session's context, truncated to `num_cached` positions."""
        with self._guarded(key):
            self._rewind(session, num_cached)
            yield session.context

    @contextmanager
    def _guarded(self, key: Hashable) -> Iterator[None]:
        """Drop the session if the block raises, because the state of its cache is then unknown."""
        try:
            yield
        except BaseException:
            self._sessions.drop(key)
            raise

    def _least(self, rows: Sequence[Row]) -> int:
        """Return the batch size to pad these rows to."""
        return 1 if len(rows) == 1 and rows[0].position < self._forward.lone else self._forward.least

    def _count(self, rows: Sequence[Row]) -> None:
        self.counters.forwards += 1
        self.counters.rows += len(rows)
        self.counters.head_rows += sum(row.wanted for row in rows)

    def _compute(self, context: Context, rows: Sequence[Row]) -> list[np.ndarray]:
        """Compute the rows, and return the wanted logits in order."""
        min_rows = self._least(rows)
        found: list[np.ndarray] = []
        for batch in self._forward.pieces(rows):
            context.decode(padded(batch, min_rows))
            if len(batch) < min_rows:
                context.cut(PADDING)
            found += [context.logits(number) for number, row in enumerate(batch) if row.wanted]
            self._count(batch)
        return found


def padded(rows: Sequence[Row], least: int) -> list[Row]:
    """Return `rows` padded to at least `least` rows.

    If any logits are wanted, at least `least` rows are marked as wanted: the last layer and the output head compute
    only those rows, and their kernels also depend on the batch size.
    """
    full = [*rows, *(Row(0, position, (PADDING,), False) for position in range(least - len(rows)))]
    missing = least - sum(row.wanted for row in full)
    if missing < least:
        for number, row in enumerate(full):
            if missing > 0 and not row.wanted:
                full[number], missing = row._replace(wanted=True), missing - 1
    return full
