"""Engine for models whose cache cannot be truncated at an arbitrary position.

Each session is a single llama.cpp sequence, and a draft tree is computed one branch at a time.

- **Recurrent layers** roll back through llama.cpp's state snapshots, one per token of the last forward pass. Some
  architectures have none. A parallel branch would need its own state, and would read all weights again.
- **A sliding window** rolls back as far as its KV cache cells still exist. Attention sums in cell order, so a cache
  that wrapped around would round differently. Instead, the window is moved to the front before the cache fills up.

To roll back further, a session restores a state checkpoint (see :class:`Checkpoints`).
Two positions always get a checkpoint: near the end of the prompt, and where the sequence diverged before.
No rejected draft can undo a committed position.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence

import numpy as np

from dsdpmodels.base import Counters, TreeRequest

from ._checkpoints import DIVERGENCE_MARGIN, Checkpoints
from .engine import Engine, Forward, padded
from .model import Context, Row
from .sessions import Session, Sessions
from .trees import closure, lay_out

CHECKPOINT_INTERVAL = 256
"""Positions after which a session always saves a checkpoint."""
LONG_ROLLBACK = 64
"""A rollback that recomputes at least this many positions pins a checkpoint near the point of divergence."""
MAX_RECOMPUTED_ROWS = 6
"""Without snapshots: committed rows to recompute each round before they get their own forward pass and checkpoint."""
DRAFT_CHECKPOINT_INTERVAL = 16
"""Positions between the checkpoints of a drafter that runs ahead of the committed tokens."""
DRAFT_CELLS = 64
"""Cells kept free after the committed tokens in a sliding window's cache, so that it is not moved between drafts."""


class ChainEngine(Engine):
    """An `Engine` that rolls back through snapshots and checkpoints.

    :param marks: maximum checkpoints per session.
    :param walks: compute tree nodes lazily, for a caller that requests a node only after accepting the path to it, as a
        verifier does. Otherwise all wanted nodes are computed immediately.
    """

    def __init__(
        self,
        sessions: Sessions[Context],
        forward: Forward,
        vocab_size: int,
        max_context: int,
        counters: Counters,
        capacity: int,
        marks: int,
        walks: bool,
    ) -> None:
        super().__init__(sessions, forward, vocab_size, max_context, counters, capacity)
        self._max_checkpoints, self._lazy = marks, walks

    def cached(self, key: Hashable, prefix: Sequence[int]) -> int:
        """Return how many leading positions of `prefix` are available at no further cost.

        Recomputing fewer positions than the minimum batch size counts as free, because batches are padded to that size.
        """
        session = self._sessions.get(key)
        if session is None:
            return 0
        matching = session.matching(prefix)
        resumable = session.marks.resumable_length(matching)  # the longest prefix that a rollback can restore
        return matching if matching - resumable < self._forward.least else resumable  # below the minimum batch size

    def rename(self, key: Hashable, new: Hashable, length: int | None = None) -> None:
        """Like `Engine.rename`, but truncate only if that frees memory, because a rollback uses up the snapshots."""
        session = self._sessions.get(key)
        if session and length is not None and not self._sessions.is_oversized(session, length + self._forward.least):
            length = None
        super().rename(key, new, length)

    def _rewind(self, session: Session[Context], length: int) -> None:
        _roll_back(session, length)

    def logits(
        self, requests: Sequence[TreeRequest], wanted: Sequence[Collection[int]]
    ) -> list[Mapping[int, np.ndarray]]:
        """Return the logits of each request's wanted nodes. Those off the deepest branch may be computed lazily."""
        self._sessions.admit(self._needs(requests, wanted))
        found = [_Branches(self, request, nodes) for request, nodes in zip(requests, wanted)]
        for branches in found:
            for node in sorted(branches)[: 1 if self._lazy else None]:
                branches.get(node)
        return [*found]

    def branch(self, request: TreeRequest, node: int, wanted: Collection[int]) -> dict[int, np.ndarray]:
        """Return the logits of `node` and of wanted nodes on the deepest path below it, within the snapshot limit."""
        subtree = {node}
        for number in range(node + 1, len(request.parents) + 1):
            if request.parents[number - 1] in subtree:
                subtree.add(number)
        deepest_path = lay_out(request.parents, closure(request.parents, subtree.intersection(wanted))).trunk
        end, node_depth = len(request.prefix) - 1, deepest_path.index(node)
        session = self._sessions.get(request.key)
        if session is not None and session.context.snapshots:
            del deepest_path[node_depth + session.context.snapshots + 1 :]
        path = [*map(int, request.prefix), *(int(request.tokens[each - 1]) for each in deepest_path[1:])]
        logits_at = {
            end + depth: each for depth, each in enumerate(deepest_path) if depth >= node_depth and each in wanted
        }
        matching = 0 if session is None else session.matching(path)
        missing = [at for at in logits_at if session is None or at >= matching or at not in session.logits]
        if missing or session is None:
            committed = end + 1 + (node_depth if self._lazy else 0)
            session = self._advance(request.key, path, min(matching, *missing), committed, logits_at)
        return {each: session.logits[at] for at, each in logits_at.items()}

    def _read(self, key: Hashable, prefix: Sequence[int], num_cached: int, end: int) -> None:
        """Prefill `prefix` up to `end`, with a checkpoint near the end of the prompt."""
        session = self._sessions.get(key)
        matching = 0 if session is None else session.matching(prefix)
        logits_at = [end - 1] if end == len(prefix) else []  # the next request needs these logits
        self._advance(key, [*map(int, prefix[:end])], matching, end, logits_at, len(prefix) - DIVERGENCE_MARGIN)

    def _advance(
        self, key: Hashable, path: list[int], keep: int, committed: int, logits_at: Collection[int], prompt: int = 0
    ) -> Session[Context]:
        """Compute `path`, whose first `keep` positions match the session and whose first `committed` are final.

        The session stores the logits at `logits_at`. `prompt`: where to checkpoint for a chat's next turn.
        """
        need = {key: len(path) + self._forward.least}
        self._sessions.admit(need)
        with self._guarded(key):
            session = self._sessions.get(key)
            before = None if session is None else session.context
            if session is not None:
                _roll_back(session, keep)  # before its cache grows: a copy has no snapshots
            (session,) = self._sessions.reserve(need)
            if session.context is not before:
                session.marks.mark_compacted(len(session.chain))
            if prompt > len(session.chain):
                session.marks.prompt = prompt
            rows = [Row(path[at], at, (0,), at in logits_at) for at in range(len(session.chain), len(path))]
            for batch in self._split_batches(session, rows, committed):
                self._append(session, batch, committed)
        oldest = min([committed - 1, *logits_at])
        session.logits = {at: logits for at, logits in session.logits.items() if at >= oldest}
        return session

    def _split_batches(self, session: Session[Context], rows: Sequence[Row], committed: int) -> Iterator[Sequence[Row]]:
        """Split rows into forward passes at pinned checkpoints, and before drafts that could not be rolled back."""
        start, end, context = rows[0].position, rows[-1].position + 1, session.context
        boundaries = [session.marks.prompt, session.marks.fork]
        too_many_rows = (
            end - start > context.snapshots + 1 if context.snapshots else committed - start > MAX_RECOMPUTED_ROWS
        )
        if context.model.recurrent and end > committed and too_many_rows:
            boundaries.append(committed - 1)
        done = 0
        for boundary in sorted(boundary - start for boundary in boundaries):
            if done + self._forward.least <= boundary < len(rows):
                yield from self._forward.pieces(rows[done:boundary])
                done = boundary
        yield from self._forward.pieces(rows[done:])

    def _append(self, session: Session[Context], rows: Sequence[Row], committed: int) -> None:
        """Run one forward pass. Padding rows join the same sequence, like drafts that will never be accepted."""
        context, start = session.context, len(session.chain)
        min_rows = self._least(rows)
        batch = [*rows, *(Row(0, start + number, (0,), False) for number in range(len(rows), min_rows))]
        self._prepare(session, len(batch), committed)
        context.decode(padded(batch, min_rows))
        session.chain += [row.token for row in batch]
        if context.model.recurrent:
            session.marks.floor = start + 1 if len(batch) <= context.snapshots + 1 else len(session.chain)
        session.logits |= {row.position: context.logits(number) for number, row in enumerate(rows) if row.wanted}
        self._count(rows)

    def _prepare(self, session: Session[Context], rows: int, committed: int) -> None:
        """Before a forward pass, save a checkpoint if one is due, and move the window if its cache is almost full."""
        context, checkpoints, start = session.context, session.marks, len(session.chain)
        since_checkpoint, window = start - checkpoints.before(start), context.model.window
        used = min(checkpoints.packed, window) + start - checkpoints.packed
        full = window > 0 and used + max(rows, DRAFT_CELLS if start <= committed else 0) > context.window_cells
        # Whether the drafts in this pass, if any, can be undone without a checkpoint.
        undoable = (
            not context.model.recurrent
            or start + rows <= committed
            or (start < committed and rows <= context.snapshots + 1)
        )
        pinned = any(
            start - since_checkpoint < at < start + self._forward.least for at in (checkpoints.prompt, checkpoints.fork)
        )
        if since_checkpoint and (
            full
            or pinned
            or since_checkpoint >= CHECKPOINT_INTERVAL
            or (not undoable and (start <= committed or since_checkpoint >= DRAFT_CHECKPOINT_INTERVAL))
        ):
            checkpoints.make_room(start, committed, self._max_checkpoints)
            checkpoints.states[start] = context.mark()
        if full:
            context.restore(checkpoints.states[start])
            checkpoints.mark_compacted(start)


class _Branches(Mapping[int, np.ndarray]):
    """A request's logits by node, computed on first access."""

    def __init__(self, engine: ChainEngine, request: TreeRequest, wanted: Collection[int]) -> None:
        self._engine, self._request, self._wanted = engine, request, wanted
        self._known: dict[int, np.ndarray] = {}

    def __getitem__(self, node: int) -> np.ndarray:
        if node not in self._known and node in self._wanted:
            self._known |= self._engine.branch(self._request, node, self._wanted)
        return self._known[node]

    def __iter__(self) -> Iterator[int]:
        return iter(self._wanted)

    def __len__(self) -> int:
        return len(self._wanted)


def _roll_back(session: Session[Context], keep: int) -> None:
    """Roll back to `keep` positions, or to the last checkpoint before that. A forward pass must follow.

    Truncation is used where it is still valid, and a checkpoint is restored otherwise.
    """
    context, checkpoints = session.context, session.marks
    length = checkpoints.resumable_length(keep)
    if length == 0 and session.chain:  # An already empty session keeps its pinned divergence point.
        context.clear()
        session.marks = checkpoints = Checkpoints()
    elif length < checkpoints.floor:
        context.restore(checkpoints.states[length])  # restore first, so that no recurrent state needs truncating
        context.cut(0, length)
        checkpoints.mark_compacted(length)
    elif length < len(session.chain):
        context.cut(0, length)
    if context.model.recurrent and length < len(session.chain):
        checkpoints.floor = length  # snapshots can be used only once
    if keep - length >= LONG_ROLLBACK:
        checkpoints.fork = keep - DIVERGENCE_MARGIN
    checkpoints.drop_after(length)
    del session.chain[length:]
    session.logits = {at: logits for at, logits in session.logits.items() if at < length}
