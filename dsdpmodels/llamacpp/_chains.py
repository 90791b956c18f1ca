"""Engine for models whose cache cannot be truncated at an arbitrary position.

Each session is a single llama.cpp sequence, and a draft tree is computed one branch at a time.

- **Recurrent layers** roll back through llama.cpp's state snapshots, one per token of the last forward pass. Some
  architectures have none. A parallel branch would need its own state, and would read all weights again.
- **A sliding window** rolls back as far as its KV cache cells still exist. Attention sums in cell order, so a cache
  that wrapped around would round differently. A session's own context moves the window to the front instead.
- **Separate caches** can be truncated anywhere, and need no checkpoints. But branches cannot share their prefix.

To roll back further, a session restores a state checkpoint (see :class:`Checkpoints`).
Two positions always get a checkpoint: near the end of the prompt, and where the sequence diverged before.
No rejected draft can undo a committed position.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from dsdpmodels._image_tokens import rest_of_span
from dsdpmodels.base import Counters, TreeRequest
from dsdproto._images import ImageToken

from ._checkpoints import DIVERGENCE_MARGIN
from ._images import ImageMode
from ._rollback import resumable_length, roll_back
from ._shared import SharedSessions
from .engine import Engine, Forward, _tokens_from, padded
from .model import Context, Row
from .sessions import Session, Sessions
from .trees import closure, lay_out

CHECKPOINT_INTERVAL = 256
"""Positions after which a session always saves a checkpoint."""
GPU_CHECKPOINT_INTERVAL = 4096
"""The same for a target on a GPU, where a copy takes as long as computing hundreds of positions."""
MAX_RECOMPUTED_ROWS = 6
"""Without snapshots: committed rows to recompute each round before they get their own forward pass and checkpoint."""
DRAFT_CHECKPOINT_INTERVAL = 16
"""Positions between the checkpoints of a drafter that runs ahead of the committed tokens."""
DRAFT_CELLS = 64
"""Cells kept free after the committed tokens in a sliding window's cache, so that it is not moved between drafts."""


@dataclass(slots=True)
class _Path:
    """Tokens to compute for a session: `prefix`, and then `tail`."""

    key: Hashable
    prefix: Sequence[int]
    tail: Sequence[int]
    committed: int
    """How many of them are final."""
    nodes: Mapping[int, int]
    """The tree nodes whose logits are wanted, by position."""
    prompt: int = 0
    """Where to checkpoint for a chat's next turn."""
    matching: int | None = None
    """For a chunk of a prompt: where the whole prompt diverges from the session, which may be after the chunk."""
    found: dict[int, np.ndarray] = field(default_factory=dict)
    """Receives those logits, by node."""


@dataclass(slots=True)
class _Step:
    """One session's rows in a forward pass."""

    path: _Path
    session: Session[Context]
    rows: Sequence[Row]


class ChainEngine(Engine):
    """An `Engine` that rolls back through snapshots and checkpoints.

    :param marks: maximum checkpoints per session.
    :param walks: compute tree nodes lazily, for a caller that requests a node only after accepting the path to it, as a
        verifier does. Otherwise all wanted nodes are computed immediately.
    """

    def __init__(
        self,
        sessions: Sessions[Context] | SharedSessions,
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
        on_gpu = self.shared is not None and self.shared.model.offloaded
        self._interval = GPU_CHECKPOINT_INTERVAL if walks and on_gpu else CHECKPOINT_INTERVAL
        if self.shared is not None:
            self._interval = max(self._interval, self.shared.min_checkpoint_interval())

    def cached(self, key: Hashable, prefix: Sequence[int]) -> int:
        """Return how many leading positions of `prefix` are available at no further cost.

        Recomputing fewer positions than the minimum batch size counts as free, because batches are padded to that size.
        """
        session = self._sessions.get(key)
        if session is None:
            return 0
        matching = session.matching(prefix)
        resumable = resumable_length(session, matching)
        return matching if matching - resumable < self._forward.least else resumable  # below the minimum batch size

    def rename(self, key: Hashable, new: Hashable, length: int | None = None) -> None:
        """Like `Engine.rename`, but truncate only if that frees memory, because a rollback uses up the snapshots."""
        session = self._sessions.get(key)
        if session and length is not None and not self._sessions.is_oversized(session, length + self._forward.least):
            length = None
        super().rename(key, new, length)

    def _rewind(self, session: Session[Context], length: int) -> None:
        self._sessions.before_pass([session])
        roll_back(session, length)

    def _logits(
        self, requests: Sequence[TreeRequest], wanted: Sequence[Collection[int]]
    ) -> list[Mapping[int, np.ndarray]]:
        """Return the logits of each request's wanted nodes. Those off the deepest branch may be computed lazily."""
        self._sessions.admit(self._needs(requests, wanted))
        paths = {each.key: self._path(each, min(nodes), nodes) for each, nodes in zip(requests, wanted) if nodes}
        for together in [[*paths.values()]] if self.shared else [[path] for path in paths.values()]:
            self._advance(together)
        found = [
            _Branches(self, request, nodes, paths[request.key].found if nodes else {})
            for request, nodes in zip(requests, wanted)
        ]
        return [each if self._lazy else {node: each[node] for node in sorted(each)} for each in found]

    def branch(self, request: TreeRequest, node: int, wanted: Collection[int]) -> dict[int, np.ndarray]:
        """Return the logits of `node` and of wanted nodes on the deepest path below it, within the snapshot limit."""

        def compute() -> dict[int, np.ndarray]:
            path = self._path(request, node, wanted)
            self._advance([path])
            return path.found

        return self._recovering(compute)

    def accept(self, request: TreeRequest, node: int) -> None:
        """Record that the caller has reached `node`, so that the drafts up to it outlast other sessions' passes."""
        if self._lazy and (session := self._sessions.get(request.key)) is not None:
            session.marks.accepted = len(request.prefix) + len(closure(request.parents, [node])) - 1

    def _path(self, request: TreeRequest, node: int, wanted: Collection[int]) -> _Path:
        subtree = {node}
        for number in range(node + 1, len(request.parents) + 1):
            if request.parents[number - 1] in subtree:
                subtree.add(number)
        deepest_path = lay_out(request.parents, closure(request.parents, subtree.intersection(wanted))).trunk
        end, depth = len(request.prefix) - 1, deepest_path.index(node)
        if (context := self.shared or self.context_of(request.key)) and context.snapshots:
            del deepest_path[depth + context.snapshots + 1 :]
        drafts = [int(request.tokens[each - 1]) for each in deepest_path[1:]]
        nodes = {at: each for at, each in enumerate(deepest_path[depth:], end + depth) if each in wanted}
        # With large chunks, the end of a prompt usually arrives here instead of in a prefill.
        prompt = end - DIVERGENCE_MARGIN if self.shared and self._lazy else 0
        return _Path(request.key, request.prefix, drafts, end + 1 + (depth if self._lazy else 0), nodes, prompt)

    def _read(self, key: Hashable, prefix: Sequence[int], num_cached: int, end: int) -> int:
        """Prefill `prefix` up to `end`, or to the end of a bidirectional image there."""
        rest = rest_of_span(prefix[end - 1]) if self._images is ImageMode.BIDIRECTIONAL else []
        length = end + len(rest)
        nodes = {length - 1: 0} if length >= len(prefix) else {}  # the next request needs these logits
        matching = super().cached(key, prefix)
        self._advance([_Path(key, prefix[:end], rest, length, nodes, len(prefix) - DIVERGENCE_MARGIN, matching)])
        return min(length, len(prefix))

    def _advance(self, paths: Sequence[_Path]) -> None:
        """Compute what is missing of these paths, whose sessions have the same context."""
        self._sessions.admit({path.key: self._need(path) for path in paths})
        with self._guarded(*(path.key for path in paths)):
            plans = [self._plan(path) for path in paths]
            # All drafts go into the last pass, because a pass can make other sessions' drafts impossible to undo.
            for left in range(max(map(len, plans), default=0), 0, -1):
                for steps in self._passes([plan[-left] for plan in plans if len(plan) >= left], is_last=left == 1):
                    self._append(steps)

    def _need(self, path: _Path) -> int:
        return len(path.prefix) + len(path.tail) + self._forward.least

    def _plan(self, path: _Path) -> list[_Step]:
        """Roll the session back as far as necessary, and return the steps that complete the path."""
        session, keep = self._sessions.get(path.key), 0
        before = None if session is None else session.context
        if session is not None:
            matching = session.matching(path.prefix, path.tail) if path.matching is None else path.matching
            keep = min([matching, len(session.chain), *(path.nodes.keys() - session.logits.keys())])
            path.found = {node: session.logits[at] for at, node in path.nodes.items() if at < keep}
            if path.nodes and len(path.found) == len(path.nodes):
                return []
            self._rewind(session, keep)  # before its cache grows: a copy has no snapshots
        (session,) = self._sessions.reserve({path.key: self._need(path)})
        start = session.marks.accepted = len(session.chain)
        if session.context is not before:
            session.marks.mark_compacted(start)
        if path.prompt > (keep if self.shared else start):
            session.marks.prompt = path.prompt
        oldest = min([path.committed - 1, *path.nodes])
        session.logits = {at: logits for at, logits in session.logits.items() if at >= oldest}
        tokens = _tokens_from(start, path.prefix, path.tail)
        rows = [Row(token, at, (session.sequence,), at in path.nodes) for at, token in enumerate(tokens, start)]
        return [_Step(path, session, batch) for batch in self._split_batches(session, rows, path.committed)]

    def _split_batches(self, session: Session[Context], rows: Sequence[Row], committed: int) -> Iterator[Sequence[Row]]:
        """Split rows into forward passes at pinned checkpoints, and before drafts that could not be rolled back."""
        start, end, context = rows[0].position, rows[-1].position + 1, session.context
        boundaries = [*session.marks.pinned]
        too_many_rows = (
            end - start > context.snapshots + 1 if context.snapshots else committed - start > MAX_RECOMPUTED_ROWS
        )
        if context.model.recurrent and end > committed and too_many_rows:
            boundaries.append(committed - 1)
        done = 0
        for boundary in sorted(boundary - start for boundary in boundaries):
            if done + self._forward.least <= boundary < len(rows) and not _continues_image(rows[boundary]):
                yield from self._forward.pieces(rows[done:boundary])
                done = boundary
        yield from self._forward.pieces(rows[done:])

    def _passes(self, steps: Sequence[_Step], is_last: bool) -> list[list[_Step]]:
        """Group steps of different sessions into forward passes."""
        alone: list[list[_Step]] = []
        groups: list[list[_Step]] = []
        for step in steps:
            context = step.session.context
            snapshots = context.snapshots
            # With snapshots, the steps of a pass are filled to the same length, and the filling must be undone.
            cannot_fill = snapshots and not (is_last and len(step.rows) <= snapshots + 1)
            cannot_mix = not (snapshots or context.model.can_batch([len(step.rows), 1]))
            if cannot_fill or cannot_mix or isinstance(step.rows[0].token, ImageToken):
                alone.append([step])
            elif groups and self._forward.holds([row for each in (*groups[-1], step) for row in each.rows]):
                groups[-1].append(step)
            else:
                groups.append([step])
        return alone + groups

    def _append(self, steps: Sequence[_Step]) -> None:
        """Run one forward pass. Filler rows join their session's sequence, like drafts that will never be accepted."""
        context, min_rows = steps[0].session.context, self._least(steps[0].rows)
        # llama.cpp would compute sequences of unequal lengths one after the other, and could mix up their snapshots.
        width = max([min_rows, *(len(step.rows) for step in steps if context.snapshots)])
        batches = [_filled(step.rows, width) for step in steps]
        self._sessions.before_pass([step.session for step in steps])
        for step, batch in zip(steps, batches):
            self._prepare(step.session, batch, step.path.committed)
        context.decode(padded([row for batch in batches for row in batch], min_rows))
        offset = 0
        for step, batch in zip(steps, batches):
            session, path = step.session, step.path
            session.extend(row.token for row in batch)
            end = len(session.chain)
            if context.model.recurrent:
                has_snapshots = len(batch) <= context.snapshots + 1 and not isinstance(batch[0].token, ImageToken)
                session.marks.floor = batch[0].position + 1 if has_snapshots else end
            session.marks.accepted = path.committed if self._lazy and end >= len(path.prefix) + len(path.tail) else end
            for number, row in enumerate(step.rows, offset):
                if row.wanted:
                    path.found[path.nodes[row.position]] = session.logits[row.position] = context.logits(number)
            offset += len(batch)
        self._count([row for step in steps for row in step.rows])

    def _prepare(self, session: Session[Context], batch: Sequence[Row], committed: int) -> None:
        """Before a forward pass, save a checkpoint if one is due, and move the window if its cache is almost full."""
        context, checkpoints, start = session.context, session.marks, len(session.chain)
        if _continues_image(batch[0]) or not context.model.needs_checkpoints:
            return  # No sequence diverges inside an image.
        rows, since_checkpoint = len(batch), start - checkpoints.before(start)
        window = 0 if context.shared else context.model.window
        used = min(checkpoints.packed, window) + start - checkpoints.packed
        full = window > 0 and used + max(rows, DRAFT_CELLS if start <= committed else 0) > context.window_cells
        # Whether the drafts in this pass, if any, can be undone without a checkpoint.
        undoable = (
            not context.model.recurrent
            or start + rows <= committed
            or (start < committed and rows <= context.snapshots + 1)
        )
        # A pinned position inside an image gets its checkpoint before that image.
        first = batch[0].token
        reach = len(first.image.span) if isinstance(first, ImageToken) else self._forward.least
        pinned = any(start - since_checkpoint < at < start + reach for at in checkpoints.pinned)
        if since_checkpoint and (
            full
            or pinned
            or since_checkpoint >= self._interval
            or (not undoable and (start <= committed or since_checkpoint >= DRAFT_CHECKPOINT_INTERVAL))
        ):
            checkpoints.make_room(start, committed, self._max_checkpoints)
            checkpoints.states[start] = context.mark(session.sequence)
        if full:
            context.restore(checkpoints.states[start])
            checkpoints.mark_compacted(start)


class _Branches(Mapping[int, np.ndarray]):
    """A request's logits by node, computed on first access."""

    def __init__(
        self, engine: ChainEngine, request: TreeRequest, wanted: Collection[int], known: dict[int, np.ndarray]
    ) -> None:
        self._engine, self._request, self._wanted, self._known = engine, request, wanted, known

    def __getitem__(self, node: int) -> np.ndarray:
        if node not in self._known and node in self._wanted:
            self._known |= self._engine.branch(self._request, node, self._wanted)
        logits = self._known[node]
        self._engine.accept(self._request, node)
        return logits

    def __iter__(self) -> Iterator[int]:
        return iter(self._wanted)

    def __len__(self) -> int:
        return len(self._wanted)


def _continues_image(row: Row) -> bool:
    return isinstance(row.token, ImageToken) and row.token.index > 0


def _filled(rows: Sequence[Row], width: int) -> list[Row]:
    first = rows[0]
    return [*rows, *(Row(0, first.position + number, first.sequences, False) for number in range(len(rows), width))]
