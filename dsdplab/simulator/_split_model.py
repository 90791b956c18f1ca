"""The TM-1 test model split across machines: simulated executors for a head (first layers) and its stages.

No table knows the whole model. A head's verdicts come from the rows that its stages return, so wrong data in any KV
cache slot shows up in the next token. A stage's range of layers is a *part*.

In TM-1, a position's activations (a *row*) and its cached state (a *context*) are each one integer. A *table* is an
executor for this model. `SeatWork` assigns layers to a stage, `LayersWork` runs them, and `VacateWork` releases them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from dsdplab.simulator.tables import TableVerifier
from dsdproto.errors import LocalError
from dsdproto.roles.layout import Layout
from dsdproto.roles.work import (
    GrammarDone,
    GrammarWork,
    LayersDone,
    LayersWork,
    RowsGiven,
    RowsWanted,
    ScoreItem,
    SeatWork,
    VacateWork,
    VerifyDone,
    VerifyWork,
)
from dsdproto.testmodel import CONTEXT_START, TestModel, through

if TYPE_CHECKING:
    from dsdplab.simulator.world import World

ROW = 8
"""Bytes per row."""
ROOT = -1
ForwardPass = Generator[RowsWanted, RowsGiven, VerifyDone]


class Missing(Exception):
    """Some layers have no stage. The message says which."""


class StageTable:
    """The executor for a stage's layers, with their state by slot."""

    def __init__(self) -> None:
        self.seat: SeatWork | None = None
        self._state: dict[int, int] = {}

    def run(self, work: SeatWork | LayersWork | VacateWork) -> LayersDone | None:
        """Run the work. Raises LocalError for work that the state machine should have rejected."""
        if not isinstance(work, LayersWork):
            self.seat, self._state = (work if isinstance(work, SeatWork) else None), {}
            return None
        if self.seat is None:
            raise LocalError("a pipeline stage received rows to compute before it was assigned layers")
        out = []
        for slot, parent, row in zip(work.slots, work.parents, rows_of(work.rows), strict=True):
            context = CONTEXT_START if slot == parent else self._state[parent]
            after, self._state[slot] = through(self.seat.first, self.seat.last, row, context)
            out.append(after)
        return LayersDone(packed(out) if work.wanted else b"", 0.0)


class HeadTable(TableVerifier):
    """The executor for a head: the first layers and everything outside the layers. Common prefixes share slots.

    While one forward pass waits for rows, others may start. They see its slots only after it finishes.

    :param own: number of layers that the head computes itself.
    :param slots: cache size. When it is full, the whole cache is cleared and the slots are reused.
    """

    def __init__(self, model: TestModel, own: int, slots: int = 1 << 16) -> None:
        super().__init__(model)
        self._own, self._slots = own, slots
        self._parts = self._count = 0
        self._under_way: dict[int, ForwardPass] = {}
        """Forward passes in progress, by number."""
        self._turns: list[int] = []
        """For each part, the turn of the most recent replacement stage."""
        self._forget()

    @property
    def roomy(self) -> bool:
        """Whether the cache is large enough never to be cleared, which concurrent forward passes require."""
        return self._slots >= 1 << 16

    def cut(self, layout: Layout) -> None:
        """Set how the target is split, and clear the cache."""
        self._parts = len(layout.parts)
        self._slots = min(self._slots, layout.slots)
        self._turns = [0] * self._parts
        self._forget()

    def _forget(self) -> None:
        self._slot_ids: dict[tuple[int, int], int] = {}
        """Slots by parent slot and token."""
        self._parents: list[int] = []
        self._tokens: list[int] = []
        self._state: dict[int, int] = {}
        """Cached state of the head's own layers, by slot."""
        self._contexts: dict[int, int] = {ROOT: CONTEXT_START}
        """Output of the last layer, by slot."""
        self._sent: list[dict[int, int]] = [{} for _ in range(self._parts)]
        """For each part, its input rows by slot, kept so that they can be sent again to a replacement stage."""
        self._computed: list[set[int]] = [set() for _ in range(self._parts)]
        """For each part, the slots that its stage has computed."""

    def run(  # type: ignore[override]
        self, work: VerifyWork | GrammarWork | RowsGiven
    ) -> VerifyDone | GrammarDone | RowsWanted:
        """Run the work. A forward pass pauses when it needs a stage's rows, and resumes on :class:`RowsGiven`."""
        if isinstance(work, GrammarWork):
            return super().run(work)
        if isinstance(work, VerifyWork):
            self._count += 1
            number, forward = self._count, self._forward(work)
            self._under_way[number] = forward
        else:
            number, forward = work.forward, self._under_way[work.forward]
        try:
            wanted = next(forward) if isinstance(work, VerifyWork) else forward.send(work)
        except StopIteration as end:
            del self._under_way[number]
            return end.value
        return replace(wanted, forward=number)

    def _forward(self, work: VerifyWork) -> ForwardPass:
        texts, prefilled = [item.prefix for item in work.score], None
        if work.prefill is not None:
            prefix = work.prefill.prefix
            prefilled = min(len(prefix), self._known(prefix) + work.prefill.budget)
            texts.append(prefix[:prefilled])
        if len(self._parents) + sum(map(len, texts)) + sum([len(item.tokens) for item in work.score]) > self._slots:
            assert len(self._under_way) == 1, "others are at work on what would be forgotten"
            self._forget()
        own = dict[tuple[int, int], int]()
        for text in texts:
            self._path(text, own)
        nodes = [self._nodes(item, own) for item in work.score]
        new = sorted(own.values())
        try:
            yield from self._compute(new, {slot for slots in nodes for slot in slots})
        except Missing as missing:
            why = str(missing)
            return VerifyDone((why,) * len(work.score), None if work.prefill is None else why, len(new), 0.0)
        self._slot_ids |= own  # another pass may have computed the same prefix: the last one wins
        contexts = [[self._contexts[slot] for slot in slots] for slots in nodes]
        walks = tuple([self._walk(item, each) for item, each in zip(work.score, contexts)])
        return VerifyDone(walks, prefilled, len(new), 0.0)

    # ------------------------------------------------------------ slots

    def _slot(self, parent: int, token: int, own: dict[tuple[int, int], int]) -> int:
        """Return the slot for a token, allocating it in `own`, this pass's new slots, if necessary."""
        key = parent, token
        slot = self._slot_ids.get(key)
        if slot is None:
            slot = own.setdefault(key, len(self._parents))
            if slot == len(self._parents):
                self._parents.append(parent)
                self._tokens.append(token)
        return slot

    def _known(self, tokens: Sequence[int]) -> int:
        """Return how many leading tokens are cached."""
        slot = ROOT
        for count, token in enumerate(tokens):
            if (slot, token) not in self._slot_ids:
                return count
            slot = self._slot_ids[slot, token]
        return len(tokens)

    def _path(self, tokens: Iterable[int], own: dict[tuple[int, int], int]) -> int:
        slot = ROOT
        for token in tokens:
            slot = self._slot(slot, token, own)
        return slot

    def _nodes(self, item: ScoreItem, own: dict[tuple[int, int], int]) -> list[int]:
        slots = [self._path(item.prefix, own)]
        for token, parent in zip(item.tokens, item.parents):
            slots.append(self._slot(slots[parent], token, own))
        return slots

    # ------------------------------------------------------------ layers

    def _compute(self, new: Sequence[int], ends: set[int]) -> Generator[RowsWanted, RowsGiven, None]:
        """Compute the `new` slots. The last layer's output is needed only for `ends`, where tokens are sampled."""
        rows = []
        for slot in new:
            parent = self._parents[slot]
            context = CONTEXT_START if parent == ROOT else self._state[parent]
            row, self._state[slot] = through(0, self._own, self._tokens[slot], context)
            rows.append(row)
        for part in range(self._parts):
            self._sent[part].update(zip(new, rows))
            if part < self._parts - 1 and new:
                rows = yield from self._through(part, new)
        last = self._parts - 1
        yield from self._feed(last, [slot for slot in new if slot not in ends])
        if wanted := sorted(ends - self._contexts.keys()):
            self._contexts.update(zip(wanted, (yield from self._through(last, wanted))))

    def _through(self, part: int, places: Sequence[int]) -> Generator[RowsWanted, RowsGiven, list[int]]:
        """Have a stage compute the slots in `places` and any missing ancestors. Raises Missing."""
        while True:
            yield from self._feed(part, self._ancestors(places))
            rows = yield from self._request_rows(part, places, True)
            if rows is not None:
                return rows

    def _feed(self, part: int, places: Collection[int]) -> Generator[RowsWanted, RowsGiven, None]:
        """Ensure that a stage has these slots and their ancestors."""
        while lacking := sorted((self._ancestors(places) | set(places)) - self._computed[part]):
            yield from self._request_rows(part, lacking, False)

    def _request_rows(
        self, part: int, asked: Sequence[int], wanted: bool
    ) -> Generator[RowsWanted, RowsGiven, list[int] | None]:
        """Return the stage's output rows, or None if it was replaced and its cache is empty."""
        parents = tuple([slot if (parent := self._parents[slot]) == ROOT else parent for slot in asked])
        rows = packed([self._sent[part][slot] for slot in asked])
        work = LayersWork(tuple(asked), parents, rows, wanted)
        given = yield RowsWanted(part, work, heard=self._turns[part])
        if given.error:
            raise Missing(given.error)
        if given.renewed:
            if given.turn > self._turns[part]:  # otherwise another pass has already handled it
                self._turns[part] = given.turn
                self._computed[part].clear()
            return None
        self._computed[part].update(asked)
        return rows_of(given.rows)

    def _ancestors(self, new: Collection[int]) -> set[int]:
        """Return the ancestors of the `new` slots."""
        found, own = set[int](), set(new)
        for slot in new:
            slot = self._parents[slot]
            while slot != ROOT and slot not in found:
                found.add(slot)
                slot = self._parents[slot]
        return found - own


def one_by_one(world: World, seconds: Callable[[Any], float]) -> Callable[[Any], float]:
    """Return a duration function for a model that runs steps sequentially, including their time in the queue.

    :param seconds: returns the duration of a step without queueing.
    """
    free = 0.0

    def until_done(work: Any) -> float:
        nonlocal free
        free = max(free, world.now) + seconds(work)
        return free - world.now

    return until_done


def rows_in(work: VerifyWork | LayersWork) -> int:
    """Return the number of rows that a machine computes for this work."""
    if isinstance(work, LayersWork):
        return len(work.slots)
    prefilled = 0 if work.prefill is None else min(work.prefill.budget, len(work.prefill.prefix))
    return prefilled + sum([1 + len(item.tokens) for item in work.score])


def rows_of(data: bytes) -> list[int]:
    """Decode rows, each a big-endian u64."""
    return [int.from_bytes(data[at : at + ROW], "big") for at in range(0, len(data), ROW)]


def packed(rows: Iterable[int]) -> bytes:
    """Inverse of :func:`rows_of`."""
    return b"".join([row.to_bytes(ROW, "big") for row in rows])
