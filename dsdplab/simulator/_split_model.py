"""Simulated executors that run the deterministic test model with pipeline parallelism.

No executor has the whole model. The first machine samples from the activations that later stages return, so wrong
data in any KV cache slot shows up in the next token.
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
from dsdproto.testmodel import CONTEXT_START, TestModel
from dsdproto.testmodel import through as run_layers

if TYPE_CHECKING:
    from dsdplab.simulator.world import World

ROW_BYTES = 8
"""Bytes of activations per position. In the test model, they are one integer, and so is a KV cache entry."""
ROOT = -1  # the parent slot of a sequence's first token
ForwardPass = Generator[RowsWanted, RowsGiven, VerifyDone]


class MissingStage(Exception):
    """Some layers have no stage. The message says which."""


class SimulatedStage:
    """The executor for a stage's layers, with their state by slot."""

    def __init__(self) -> None:
        self.seat: SeatWork | None = None  # the assigned layers
        self._state: dict[int, int] = {}

    def run(self, work: SeatWork | LayersWork | VacateWork) -> LayersDone | None:
        """Assign, run or release layers. Raises LocalError for work that the state machine should have rejected."""
        if not isinstance(work, LayersWork):
            self.seat, self._state = (work if isinstance(work, SeatWork) else None), {}
            return None
        if self.seat is None:
            raise LocalError("a pipeline stage received rows to compute before it was assigned layers")
        out = []
        for slot, parent, row in zip(work.slots, work.parents, decode_rows(work.rows), strict=True):
            context = CONTEXT_START if slot == parent else self._state[parent]
            after, self._state[slot] = run_layers(self.seat.first, self.seat.last, row, context)
            out.append(after)
        return LayersDone(encode_rows(out) if work.wanted else b"", 0.0)


class SimulatedHead(TableVerifier):
    """The first machine's executor: the first layers and everything outside the layers. Common prefixes share slots.

    While one forward pass waits for rows, others may start. They see its slots only after it finishes.

    :param own: number of layers that the head computes itself.
    :param slots: cache size. When it is full, the whole cache is cleared and the slots are reused.
    """

    def __init__(self, model: TestModel, own: int, slots: int = 1 << 16) -> None:
        super().__init__(model)
        self._local_layers, self._slots = own, slots
        self._num_stages = self._count = 0
        self._in_flight: dict[int, ForwardPass] = {}
        """Forward passes in progress, by number."""
        self._generations: list[int] = []
        """For each stage, the generation number of its most recent replacement."""
        self._clear_cache()

    @property
    def roomy(self) -> bool:
        """Whether the cache is large enough never to be cleared, which concurrent forward passes require."""
        return self._slots >= 1 << 16

    def cut(self, layout: Layout) -> None:
        """Set how the target is split, and clear the cache."""
        self._num_stages = len(layout.parts)
        self._slots = min(self._slots, layout.slots)
        self._generations = [0] * self._num_stages
        self._clear_cache()

    def _clear_cache(self) -> None:
        self._slot_ids: dict[tuple[int, int], int] = {}
        """Slots by parent slot and token."""
        self._parents: list[int] = []
        self._tokens: list[int] = []
        self._state: dict[int, int] = {}
        """Cached state of the head's own layers, by slot."""
        self._contexts: dict[int, int] = {ROOT: CONTEXT_START}
        """Output of the last layer, by slot."""
        self._sent: list[dict[int, int]] = [{} for _ in range(self._num_stages)]
        """For each stage, its input rows by slot, kept so that they can be sent again to a replacement stage."""
        self._computed: list[set[int]] = [set() for _ in range(self._num_stages)]
        """For each stage, the slots that it has computed."""

    def run(  # type: ignore[override]
        self, work: VerifyWork | GrammarWork | RowsGiven
    ) -> VerifyDone | GrammarDone | RowsWanted:
        """Run the work. A forward pass pauses when it needs a stage's rows, and resumes on :class:`RowsGiven`."""
        if isinstance(work, GrammarWork):
            return super().run(work)
        if isinstance(work, VerifyWork):
            self._count += 1
            number, forward = self._count, self._forward(work)
            self._in_flight[number] = forward
        else:
            number, forward = work.forward, self._in_flight[work.forward]
        try:
            wanted = next(forward) if isinstance(work, VerifyWork) else forward.send(work)
        except StopIteration as end:
            del self._in_flight[number]
            return end.value
        return replace(wanted, forward=number)

    def _forward(self, work: VerifyWork) -> ForwardPass:
        prefixes, prefilled = [item.prefix for item in work.score], None
        if work.prefill is not None:
            prefix = work.prefill.prefix
            prefilled = min(len(prefix), self._num_cached(prefix) + work.prefill.budget)
            prefixes.append(prefix[:prefilled])
        if len(self._parents) + sum(map(len, prefixes)) + sum([len(item.tokens) for item in work.score]) > self._slots:
            assert len(self._in_flight) == 1, "others are at work on what would be forgotten"
            self._clear_cache()
        new_slots = dict[tuple[int, int], int]()
        for text in prefixes:
            self._path(text, new_slots)
        nodes = [self._nodes(item, new_slots) for item in work.score]
        new = sorted(new_slots.values())
        try:
            yield from self._compute(new, {slot for slots in nodes for slot in slots})
        except MissingStage as missing:
            reason = str(missing)
            return VerifyDone((reason,) * len(work.score), None if work.prefill is None else reason, len(new), 0.0)
        self._slot_ids |= new_slots  # another pass may have computed the same prefix: the last one wins
        contexts = [[self._contexts[slot] for slot in slots] for slots in nodes]
        results = tuple([self._walk(item, each) for item, each in zip(work.score, contexts)])
        return VerifyDone(results, prefilled, len(new), 0.0)

    # ------------------------------------------------------------ slots

    def _slot(self, parent: int, token: int, new_slots: dict[tuple[int, int], int]) -> int:
        """Return the slot for a token, allocating it in this pass's `new_slots` if necessary."""
        key = parent, token
        slot = self._slot_ids.get(key)
        if slot is None:
            slot = new_slots.setdefault(key, len(self._parents))
            if slot == len(self._parents):
                self._parents.append(parent)
                self._tokens.append(token)
        return slot

    def _num_cached(self, tokens: Sequence[int]) -> int:
        """Return how many leading tokens are cached."""
        slot = ROOT
        for count, token in enumerate(tokens):
            if (slot, token) not in self._slot_ids:
                return count
            slot = self._slot_ids[slot, token]
        return len(tokens)

    def _path(self, tokens: Iterable[int], new_slots: dict[tuple[int, int], int]) -> int:
        slot = ROOT
        for token in tokens:
            slot = self._slot(slot, token, new_slots)
        return slot

    def _nodes(self, item: ScoreItem, new_slots: dict[tuple[int, int], int]) -> list[int]:
        slots = [self._path(item.prefix, new_slots)]
        for token, parent in zip(item.tokens, item.parents):
            slots.append(self._slot(slots[parent], token, new_slots))
        return slots

    # ------------------------------------------------------------ layers

    def _compute(self, new: Sequence[int], ends: set[int]) -> Generator[RowsWanted, RowsGiven]:
        """Compute the `new` slots. The last layer's output is needed only for `ends`, where tokens are sampled."""
        rows = []
        for slot in new:
            parent = self._parents[slot]
            context = CONTEXT_START if parent == ROOT else self._state[parent]
            row, self._state[slot] = run_layers(0, self._local_layers, self._tokens[slot], context)
            rows.append(row)
        for stage in range(self._num_stages):
            self._sent[stage].update(zip(new, rows))
            if stage < self._num_stages - 1 and new:
                rows = yield from self._run_stage(stage, new)
        last = self._num_stages - 1
        yield from self._feed(last, [slot for slot in new if slot not in ends])
        if wanted := sorted(ends - self._contexts.keys()):
            self._contexts.update(zip(wanted, (yield from self._run_stage(last, wanted))))

    def _run_stage(self, stage: int, slots: Sequence[int]) -> Generator[RowsWanted, RowsGiven, list[int]]:
        """Have a stage compute `slots` and any missing ancestors. Raises MissingStage."""
        while True:
            yield from self._feed(stage, self._ancestors(slots))
            rows = yield from self._request_rows(stage, slots, True)
            if rows is not None:
                return rows

    def _feed(self, stage: int, slots: Collection[int]) -> Generator[RowsWanted, RowsGiven]:
        """Ensure that a stage has these slots and their ancestors."""
        while lacking := sorted((self._ancestors(slots) | set(slots)) - self._computed[stage]):
            yield from self._request_rows(stage, lacking, False)

    def _request_rows(
        self, stage: int, slots: Sequence[int], wanted: bool
    ) -> Generator[RowsWanted, RowsGiven, list[int] | None]:
        """Return the stage's output rows, or None if it was replaced and its cache is empty."""
        parents = tuple([slot if (parent := self._parents[slot]) == ROOT else parent for slot in slots])
        rows = encode_rows([self._sent[stage][slot] for slot in slots])
        work = LayersWork(tuple(slots), parents, rows, wanted)
        reply = yield RowsWanted(stage, work, heard=self._generations[stage])
        if reply.error:
            raise MissingStage(reply.error)
        if reply.renewed:  # The stage was replaced.
            if reply.turn > self._generations[stage]:  # otherwise another pass has already handled it
                self._generations[stage] = reply.turn
                self._computed[stage].clear()
            return None
        self._computed[stage].update(slots)
        return decode_rows(reply.rows)

    def _ancestors(self, new: Collection[int]) -> set[int]:
        """Return the ancestors of the `new` slots."""
        found, new_slots = set[int](), set(new)
        for slot in new:
            slot = self._parents[slot]
            while slot != ROOT and slot not in found:
                found.add(slot)
                slot = self._parents[slot]
        return found - new_slots


def with_queueing(world: World, seconds: Callable[[Any], float]) -> Callable[[Any], float]:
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


def decode_rows(data: bytes) -> list[int]:
    """Decode rows, each a big-endian u64."""
    return [int.from_bytes(data[at : at + ROW_BYTES], "big") for at in range(0, len(data), ROW_BYTES)]


def encode_rows(rows: Iterable[int]) -> bytes:
    """Inverse of :func:`decode_rows`."""
    return b"".join([row.to_bytes(ROW_BYTES, "big") for row in rows])
