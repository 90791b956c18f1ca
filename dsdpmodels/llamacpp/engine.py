"""Compute the uncached rows of draft trees in llama.cpp. Sessions that share a context share a forward pass.

A session's cached tokens are one llama.cpp sequence. The deepest branch of a tree extends that sequence and stays
cached. The other branches use one temporary sequence per leaf; see :mod:`.trees`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import numpy as np

from dsdpmodels._image_tokens import as_token, check_spans
from dsdpmodels.base import BackendError, BadRequest, ContextFull, Counters, TreeRequest, check_tree
from dsdproto._images import ImageToken
from dsdproto.policy.batching import PREFILL_CHUNK
from dsdproto.registry import MAX_IMAGE_ROWS
from dsdproto.roles.work import CacheLayout

from ._images import ImageMode
from ._shape import BATCH_ROWS, MAX_LEAVES
from ._shared import SharedSessions
from .model import MAX_SEQUENCES, Context, Row
from .sessions import Session, Sessions
from .trees import Layout, closure, lay_out, split

PADDING = MAX_SEQUENCES - 1
"""The sequence id of padding rows. Only a session's own context has any."""
MAX_COPY_RATIO = 32
"""Maximum positions that a fork may copy for each position that it avoids recomputing."""
MAX_CPU_COPY_RATIO = 128
"""The same within a shared context on a CPU, where computing is slower and the copy needs no new context."""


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
    """Without batch invariance: the maximum rows, of which `most` may have logits. Otherwise 0."""
    multiple: int = 1
    """Prefill chunks are rounded down to a multiple of this many rows, except for the last."""

    def holds(self, rows: Sequence[Row]) -> bool:
        """Return whether these rows fit into one batch."""
        return len(next(self.pieces(rows))) == len(rows)

    def pieces(self, rows: Sequence[Row]) -> Iterator[Sequence[Row]]:
        """Split rows into batches: full ones with `bulk`, or else of about equal size, which avoids padding."""
        if not self.bulk:
            yield from _split_evenly(rows, self.most)
            return
        start = outputs = 0
        for end, row in enumerate(rows):
            is_full = end - start == self.bulk or outputs + row.wanted > self.most
            if end and (is_full or not _can_follow(row, rows[end - 1])):
                yield rows[start:end]
                start, outputs = end, 0
            outputs += row.wanted
        if rows:
            yield rows[start:]


def _can_follow(row: Row, previous: Row) -> bool:
    """Return whether two rows can be in one batch, which has either text or one session's image."""
    if isinstance(row.token, ImageToken):
        return row.token.index > 0 and row.sequences[0] == previous.sequences[0]
    return not isinstance(previous.token, ImageToken)


def _split_evenly(rows: Sequence[Row], max_rows: int) -> Iterator[Sequence[Row]]:
    num_batches = -(-len(rows) // max_rows)
    for index in range(num_batches):
        yield rows[index * len(rows) // num_batches : (index + 1) * len(rows) // num_batches]


@dataclass(slots=True)
class _Subtree:
    """The part of a request that one forward pass computes."""

    request: TreeRequest
    session: Session[Context]
    layout: Layout
    wanted: Collection[int]
    found: dict[int, np.ndarray]
    """Receives the request's logits, by node."""
    leaves: range
    """The sequence ids of its leaves."""


class Engine:
    """Runs the sessions of one model. Synchronous; one call at a time."""

    def __init__(
        self,
        sessions: Sessions[Context] | SharedSessions,
        forward: Forward,
        vocab_size: int,
        max_context: int,
        counters: Counters,
        capacity: int | None = None,
    ):
        """`capacity`: the total positions that `sessions` can hold, however they are distributed among sessions."""
        self.counters, self._sessions, self._forward = counters, sessions, forward
        self.vocab_size, self.max_context, self.capacity = vocab_size, max_context, capacity
        self.shared = sessions.context if isinstance(sessions, SharedSessions) else None
        """The context of all sessions, or None if each has its own."""
        self._images = self.shared.model.images if self.shared else None
        self.image_hidden = self.shared.model.hidden_size if self.shared and self._images else None
        """See `ReadsImages`."""

    @property
    def cache_layout(self) -> CacheLayout:
        """What cached prefixes cost."""
        return self._sessions.layout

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

    def pop_lost(self) -> set[Hashable]:
        """See `RecomputesLostCache`."""
        if not isinstance(sessions := self._sessions, SharedSessions):
            return set()
        lost, sessions.lost = sessions.lost, set()
        return lost

    def context_of(self, key: Hashable) -> Context | None:
        """Return the context that currently holds a session, or None."""
        session = self._sessions.get(key)
        return None if session is None else session.context

    def session(self, key: Hashable) -> Session[Context] | None:
        """Return a session's state, or None. A swapped-out session is brought back."""
        if self._sessions.get(key) is not None:
            self._sessions.admit({key: 0})
        return self._sessions.get(key)

    def drop_drafts(self, key: Hashable, prefix: Sequence[int]) -> bool:
        """Truncate a session to all but the last token of `prefix`. Return False if it would have to compute some."""
        session, length = self.session(key), len(prefix) - 1
        if session is None or self.cached(key, prefix) < length:
            return False
        with self._guarded(key):
            self._rewind(session, length)
        return len(session.chain) == length

    def mark_idle(self, key: Hashable) -> None:
        """See `SwapsPrefixes`."""
        self._sessions.mark_idle(key)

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
            self._sessions.admit({new: 0})
            self._rewind(session, length)
            self._sessions.shrink(session, length + self._forward.least)

    def share(self, key: Hashable, source: Hashable, length: int) -> None:
        """Start a session with a copy of the first `length` positions of another, if that fits and saves time."""
        self.release(key)
        other = self._sessions.get(source)
        if other is None:
            return
        length = min(length, len(other.chain))
        need = length + self._forward.least
        is_free = isinstance(self._sessions, SharedSessions) and self._sessions.can_share_cells(source, need)
        ratio = MAX_CPU_COPY_RATIO if self.shared and not self.shared.model.offloaded else MAX_COPY_RATIO
        if not is_free and len(other.chain) > ratio * length:
            return
        with suppress(BackendError):  # Without the copy, the session prefills these positions.
            self._sessions.fork(key, source, need, lambda copy: self._rewind(copy, length))

    def _rewind(self, session: Session[Context], length: int) -> None:
        """Truncate a session to at most `length` positions."""
        if length < len(session.chain):
            session.context.cut(session.sequence, length)
            session.truncate(length)

    def prefill(self, key: Hashable, prefix: Sequence[int], budget: int) -> int:
        """Compute at most `budget` more positions of `prefix`; returns how many are computed."""
        return self._recovering(lambda: self._prefill(key, prefix, budget))

    def _prefill(self, key: Hashable, prefix: Sequence[int], budget: int) -> int:
        num_cached = self.cached(key, prefix)
        self._check_tokens(TreeRequest(key, prefix), num_cached)
        if budget < 0:
            raise BadRequest(f"negative budget {budget}")
        self._check_length(len(prefix))
        if self._forward.multiple < budget < len(prefix) - num_cached:
            budget -= budget % self._forward.multiple
        end = min(len(prefix), num_cached + budget)
        return self._read(key, prefix, num_cached, end) if end > num_cached else end

    def logits(
        self, requests: Sequence[TreeRequest], wanted: Sequence[Collection[int]]
    ) -> list[Mapping[int, np.ndarray]]:
        """Return the logits of each request's wanted nodes: float32 [vocab_size] each, read-only."""
        return self._recovering(lambda: self._logits(requests, wanted))

    def _recovering[T](self, compute: Callable[[], T]) -> T:
        """Call `compute`. If that loses the shared context, recreate it and try once more."""
        if not isinstance(sessions := self._sessions, SharedSessions):
            return compute()
        sessions.recover()
        try:
            return compute()
        except BackendError:
            if not sessions.context.failure:
                raise
        sessions.recover()
        return compute()

    def _logits(
        self, requests: Sequence[TreeRequest], wanted: Sequence[Collection[int]]
    ) -> list[Mapping[int, np.ndarray]]:
        sessions = self._sessions.reserve(self._needs(requests, wanted))
        found: list[dict[int, np.ndarray]] = [{} for _ in requests]
        batch: list[_Subtree] = []
        for session, request, nodes, logits in zip(sessions, requests, wanted, found):
            spare = session.context.spare
            for subtree in split(request.parents, nodes, MAX_LEAVES):
                layout = lay_out(request.parents, subtree)
                if batch and not _can_join(batch[-1], session, len(layout.forks)):
                    self._score(batch)
                    batch = []
                first = batch[-1].leaves.stop if batch else spare.start
                batch.append(_Subtree(request, session, layout, nodes, logits, range(first, first + len(layout.forks))))
        if batch:
            self._score(batch)
        return [*found]

    def _read(self, key: Hashable, prefix: Sequence[int], num_cached: int, end: int) -> int:
        """Prefill the positions of `prefix` from `num_cached` up to `end`, and return how many are computed."""
        (session,) = self._sessions.reserve({key: end + self._forward.least})
        start = min(num_cached, len(session.chain))  # A session that could not be swapped in is empty.
        last = len(prefix) - 1  # the next request needs this position's logits
        rows = [Row(as_token(prefix[at]), at, (session.sequence,), at == last) for at in range(start, end)]
        with self._guarded(key):
            self._rewind(session, start)
            session.logits = dict(zip([last], self._compute(session.context, rows)))
        session.extend(row.token for row in rows)
        return end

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
        self._check_tokens(request, self.cached(request.key, request.prefix))
        for node in wanted:
            if not 0 <= node <= len(request.tokens):
                raise BadRequest(f"node {node} is not in the tree: it has nodes 0..{len(request.tokens)}")
        needed, depth = closure(request.parents, wanted), {0: 0}
        for node in needed[1:]:
            depth[node] = depth[request.parents[node - 1]] + 1
        self._check_length(len(request.prefix) + max(depth.values()))
        return needed

    def _check_tokens(self, request: TreeRequest, known: int) -> None:
        """Validate the tree, and the prefix after its first `known` positions."""
        new = request.prefix[max(0, known - 1) :]
        if self.image_hidden is not None and ImageToken in map(type, new):
            one_batch = min(self._forward.bulk, BATCH_ROWS)  # A pool divides a larger one.
            max_rows = one_batch if self._images is ImageMode.BIDIRECTIONAL else MAX_IMAGE_ROWS
            following = [*request.prefix[known:], *request.tokens[:1]]
            check_spans(following, new[0] if known else 0, self.image_hidden, max_rows)
            new = [0 if isinstance(token, ImageToken) else token for token in new]
        check_tree(new, request.tokens, request.parents, self.vocab_size)

    def _check_length(self, length: int) -> None:
        if length > self.max_context:
            raise ContextFull(f"a path of {length} positions exceeds max_context {self.max_context}")

    def _score(self, batch: Sequence[_Subtree]) -> None:
        """Compute subtrees of different sessions in one context, and store the logits of their wanted nodes."""
        context = batch[0].session.context
        with self._guarded(*(tree.request.key for tree in batch)):
            try:
                rows = [self._prepare_subtree(tree) for tree in batch]
                computed = iter(self._compute(context, [row for trunk, twigs in rows for row in (*trunk, *twigs)]))
            finally:
                for leaf in range(context.spare.start, batch[-1].leaves.stop):
                    context.cut(leaf)
        for tree, (trunk, _) in zip(batch, rows):
            session, layout, end = tree.session, tree.layout, len(tree.request.prefix) - 1
            session.extend(row.token for row in trunk)
            session.logits = {at: logits for at, logits in session.logits.items() if at >= end}
            session.logits |= {row.position: next(computed) for row in trunk if row.wanted}
            tree.found |= {node: session.logits[at] for at, node in enumerate(layout.trunk, end) if node in tree.wanted}
            tree.found |= {node: next(computed) for node in layout.twigs if node in tree.wanted}

    def _prepare_subtree(self, tree: _Subtree) -> tuple[list[Row], list[Row]]:
        """Roll the session back and start its leaves. Return the rows that extend its sequence, and the other rows."""
        request, session, layout = tree.request, tree.session, tree.layout
        end = len(request.prefix) - 1
        drafts = [int(request.tokens[node - 1]) for node in layout.trunk[1:]]
        position = {node: at for at, node in enumerate(layout.trunk, end)}
        logits_at = {at for node, at in position.items() if node in tree.wanted}
        start = min([session.matching(request.prefix, drafts), *(logits_at - session.logits.keys())])
        visible = {leaf: end + fork for leaf, fork in zip(tree.leaves, layout.forks)}  # positions of the sequence
        trunk = [
            Row(token, at, (session.sequence, *(leaf for leaf in visible if at < visible[leaf])), at in logits_at)
            for at, token in enumerate(_tokens_from(start, request.prefix, drafts), start)
        ]
        twigs = []
        for node in layout.twigs:
            position[node] = position[request.parents[node - 1]] + 1
            leaves = [tree.leaves[leaf] for leaf in layout.seen_by[node]]
            twigs.append(Row(int(request.tokens[node - 1]), position[node], leaves, node in tree.wanted))
        if trunk or twigs:
            self._rewind(session, start)
        for leaf, length in visible.items():
            session.context.share(session.sequence, leaf, min(start, length))
        return trunk, twigs

    @contextmanager
    def _guarded(self, *keys: Hashable) -> Iterator[None]:
        """Drop these sessions if the block raises, because the state of their cache is then unknown."""
        try:
            yield
        except BaseException:
            for key in keys:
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


def _can_join(last: _Subtree, session: Session[Context], leaves: int) -> bool:
    """Return whether a session's subtree can be in the pass that so far ends with `last`."""
    is_neighbor = session is not last.session and session.context is last.session.context
    return is_neighbor and last.leaves.stop + leaves <= session.context.spare.stop


def _tokens_from(start: int, prefix: Sequence[int], drafts: Sequence[int]) -> list[int]:
    """Return the tokens of `prefix` followed by `drafts`, from position `start` on."""
    return [*map(as_token, prefix[start:]), *drafts[max(0, start - len(prefix)) :]]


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
