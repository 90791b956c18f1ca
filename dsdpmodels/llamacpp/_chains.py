"""Engine for models whose cache cannot be truncated at an arbitrary position.

Each session is a single sequence (a *chain*), and a draft tree is computed one branch at a time.

- **Recurrent layers** roll back through llama.cpp's *snapshots*, one per row of the last forward pass. Some
  architectures have none. A parallel branch would need its own state, and would read all weights again.
- **A sliding window** rolls back as far as its cells still exist. Its cache never wraps around, because attention sums
  in cell order: before the cache fills up, the window is moved to its front.

To roll back further, a session restores a state checkpoint, called a *mark* in the code (see :class:`Checkpoints`).
A session's `marks` also record the shortest length that truncation can reach (`floor`), where the window was last
moved (`packed`), and two positions that always get a checkpoint: near the end of the prompt (`prompt`), and where the
sequence diverged before (`fork`). `firm` is the number of committed positions, which no rejected draft can undo.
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

    `marks`: maximum checkpoints per session. `walks`: whether the caller requests a node only after accepting the path
    to it, as a verifier does. Otherwise all wanted nodes are computed immediately.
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
        self._marks, self._walks = marks, walks

    def cached(self, key: Hashable, prefix: Sequence[int]) -> int:
        """Return how many leading positions of `prefix` are available at no further cost."""
        session = self._sessions.get(key)
        if session is None:
            return 0
        matching = session.matching(prefix)
        reach = session.marks.reach(matching)
        return matching if matching - reach < self._forward.least else reach  # so few rows just replace padding

    def _rewind(self, session: Session[Context], length: int) -> None:
        _roll_back(session, length)

    def logits(
        self, requests: Sequence[TreeRequest], wanted: Sequence[Collection[int]]
    ) -> list[Mapping[int, np.ndarray]]:
        """Return the logits of each request's wanted nodes. Those off the deepest branch may be computed lazily."""
        self._sessions.admit(self._needs(requests, wanted))
        found = [_Branches(self, request, nodes) for request, nodes in zip(requests, wanted)]
        for branches in found:
            for node in sorted(branches)[: 1 if self._walks else None]:
                branches.get(node)
        return [*found]

    def branch(self, request: TreeRequest, node: int, wanted: Collection[int]) -> dict[int, np.ndarray]:
        """Return the logits of `node` and of wanted nodes on the deepest path below it, within the snapshot limit."""
        below = {node}
        for number in range(node + 1, len(request.parents) + 1):
            if request.parents[number - 1] in below:
                below.add(number)
        trunk = lay_out(request.parents, closure(request.parents, below.intersection(wanted))).trunk
        end, top = len(request.prefix) - 1, trunk.index(node)
        session = self._sessions.get(request.key)
        if session is not None and session.context.snapshots:
            del trunk[top + session.context.snapshots + 1 :]
        path = [*map(int, request.prefix), *(int(request.tokens[each - 1]) for each in trunk[1:])]
        asked = {end + depth: each for depth, each in enumerate(trunk) if depth >= top and each in wanted}
        matching = 0 if session is None else session.matching(path)
        missing = [at for at in asked if session is None or at >= matching or at not in session.logits]
        if missing or session is None:
            firm = end + 1 + (top if self._walks else 0)
            session = self._advance(request.key, path, min(matching, *missing), firm, asked)
        return {each: session.logits[at] for at, each in asked.items()}

    def _read(self, key: Hashable, prefix: Sequence[int], have: int, end: int) -> None:
        session = self._sessions.get(key)
        matching = 0 if session is None else session.matching(prefix)
        asked = [end - 1] if end == len(prefix) else []  # the next request needs these logits
        self._advance(key, [*map(int, prefix[:end])], matching, end, asked, len(prefix) - DIVERGENCE_MARGIN)

    def _advance(
        self, key: Hashable, path: list[int], keep: int, firm: int, asked: Collection[int], prompt: int = 0
    ) -> Session[Context]:
        """Compute `path`, whose first `keep` positions match the session and whose first `firm` are committed.

        Stores the logits at the positions `asked` in the session. `prompt`: where to checkpoint for a chat's next turn.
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
                session.marks.pack(len(session.chain))
            if prompt > len(session.chain):
                session.marks.prompt = prompt
            rows = [Row(path[at], at, (0,), at in asked) for at in range(len(session.chain), len(path))]
            for piece in self._pieces(session, rows, firm):
                self._append(session, piece, firm)
        oldest = min([firm - 1, *asked])
        session.logits = {at: logits for at, logits in session.logits.items() if at >= oldest}
        return session

    def _pieces(self, session: Session[Context], rows: Sequence[Row], firm: int) -> Iterator[Sequence[Row]]:
        """Split rows into forward passes at pinned checkpoints, and before drafts that could not be rolled back."""
        start, end, context = rows[0].position, rows[-1].position + 1, session.context
        cuts = [session.marks.prompt, session.marks.fork]
        crowded = end - start > context.snapshots + 1 if context.snapshots else firm - start > MAX_RECOMPUTED_ROWS
        if context.model.recurrent and end > firm and crowded:
            cuts.append(firm - 1)
        done = 0
        for cut in sorted(cut - start for cut in cuts):
            if done + self._forward.least <= cut < len(rows):
                yield from self._forward.pieces(rows[done:cut])
                done = cut
        yield from self._forward.pieces(rows[done:])

    def _append(self, session: Session[Context], rows: Sequence[Row], firm: int) -> None:
        """Run one forward pass. Padding rows join the same sequence, like drafts that will never be accepted."""
        context, start = session.context, len(session.chain)
        least = self._least(rows)
        full = [*rows, *(Row(0, start + number, (0,), False) for number in range(len(rows), least))]
        self._prepare(session, len(full), firm)
        context.decode(padded(full, least))
        session.chain += [row.token for row in full]
        if context.model.recurrent:
            session.marks.floor = start + 1 if len(full) <= context.snapshots + 1 else len(session.chain)
        session.logits |= {row.position: context.logits(number) for number, row in enumerate(rows) if row.wanted}
        self._count(rows)

    def _prepare(self, session: Session[Context], rows: int, firm: int) -> None:
        """Before a forward pass, save a checkpoint if one is due, and move the window if its cache is almost full."""
        context, marks, start = session.context, session.marks, len(session.chain)
        behind, window = start - marks.before(start), context.model.window
        used = min(marks.packed, window) + start - marks.packed
        full = window > 0 and used + max(rows, DRAFT_CELLS if start <= firm else 0) > context.window_cells
        # Whether the drafts in this pass, if any, can be undone without a checkpoint.
        undone = not context.model.recurrent or start + rows <= firm or (start < firm and rows <= context.snapshots + 1)
        pinned = any(start - behind < at < start + self._forward.least for at in (marks.prompt, marks.fork))
        if behind and (
            full
            or pinned
            or behind >= CHECKPOINT_INTERVAL
            or (not undone and (start <= firm or behind >= DRAFT_CHECKPOINT_INTERVAL))
        ):
            marks.make_room(start, firm, self._marks)
            marks.states[start] = context.mark()
        if full:
            context.restore(marks.states[start])
            marks.pack(start)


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
    """Roll back to `keep` positions, or to the last checkpoint before that. A forward pass must follow."""
    context, marks = session.context, session.marks
    length = marks.reach(keep)
    if length == 0 and session.chain:  # An empty fork keeps `marks.fork`.
        context.clear()
        session.marks = marks = Checkpoints()
    elif length < marks.floor:
        context.restore(marks.states[length])  # restore first, so that no recurrent state needs truncating
        context.cut(0, length)
        marks.pack(length)
    elif length < len(session.chain):
        context.cut(0, length)
    if context.model.recurrent and length < len(session.chain):
        marks.floor = length  # snapshots can be used only once
    if keep - length >= LONG_ROLLBACK:
        marks.fork = keep - DIVERGENCE_MARGIN
    marks.forget(length)
    del session.chain[length:]
    session.logits = {at: logits for at, logits in session.logits.items() if at < length}
