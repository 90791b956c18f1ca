"""The verifier of a pool: the last layers, and a context that repeats each change of a sequence on the stages."""

from __future__ import annotations

import itertools
import logging
import weakref
from collections import deque
from collections.abc import Hashable, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np

from dsdpmodels.base import BackendError, NumericProfile, TargetBackend
from dsdpmodels.files.scratch import size_text
from dsdpmodels.llamacpp._chains import ChainEngine
from dsdpmodels.llamacpp._images import ImageMode, embeddings
from dsdpmodels.llamacpp._memory_plan import free_system_bytes, plan_swap
from dsdpmodels.llamacpp._shape import BATCH_ROWS, OUTPUT_ROWS
from dsdpmodels.llamacpp.library import library_version
from dsdpmodels.llamacpp.loading import _checked_vocab_size, _engine_for
from dsdpmodels.llamacpp.model import Row, SavedSequence
from dsdpmodels.llamacpp.target import ChainTarget, LlamaCppTarget
from dsdpmodels.parts import StageInfo
from dsdpmodels.parts._pool import AskStages
from dsdpmodels.parts.split import PartMissing
from dsdproto._images import ImageToken
from dsdproto._sequences import SequenceTable, runs_of
from dsdproto.registry import MAX_OPERATIONS, MAX_SAVED, OperationKind
from dsdproto.roles.layout import Layout
from dsdproto.roles.work import StepsWanted
from dsdproto.wire.messages import U32, ImagePart, Operation, SequenceLimits, Step

from .model import LoadedView, ViewContext

CPU_MICRO_BATCH, GPU_MICRO_BATCH = OUTPUT_ROWS, 256
"""The rows in which a longer batch moves through the machines, so that they compute at the same time."""
PREFILL_CHUNK = 4 * BATCH_ROWS
"""The stages are idle while the last micro-batch of a chunk is here, so a chunk should have many."""
PASSES_PER_STAGE = 3
"""Passes in flight that keep a stage busy, and both directions of its link."""
MIN_MICRO_BATCH = 32
"""An open-ended prefill begins with passes of this size, and keeps to it where a link or machine is slow."""
PASSES_PER_CHECKPOINT = 32
"""A checkpoint has to wait for all passes in flight."""
RESERVED_HANDLES = 256
"""Handles that copies leave for the checkpoints of running sessions."""


class Stages:
    """The verifier's record of the stages' sequences, with the operations that wait for the next pass."""

    def __init__(self, table: SequenceTable, ask: AskStages, row_bytes: int) -> None:
        self.table, self.ask, self.row_bytes = table, ask, row_bytes
        self._operations: list[Operation] = []
        self._numbers = itertools.count()
        self._handles: dict[int, int] = {}
        """By the id of the local state: the handle of the stages' state."""
        self._unused: deque[int] = deque()
        """Handles whose local state is gone. The garbage collector may add to it in any thread."""

    def emptied(self) -> Stages:
        """Return the record for the same stages after they have lost their state."""
        table = self.table
        return Stages(SequenceTable(table.limits, table.slots, table.saved_slots), self.ask, self.row_bytes)

    def operate(self, kind: OperationKind, sequence: int, other: int = 0, length: int = 0) -> None:
        operation = Operation(kind=int(kind), sequence=sequence, other=other, length=length)
        self.table.operate(operation)
        self._operations.append(operation)

    def can_save(self, sequence: int) -> bool:
        self._forget()
        return self.table.can_save(sequence) and self.table.num_handles < MAX_SAVED - RESERVED_HANDLES

    def save(self, kind: OperationKind, sequence: int, state: np.ndarray) -> None:
        """Let the stages keep their part of a state for as long as the local part, `state`, is in use."""
        self._forget()
        handle = self._handles[id(state)] = next(self._numbers) % (1 << 32)
        weakref.finalize(state, _release, self._handles, id(state), self._unused)
        self.operate(kind, sequence, handle)

    def handle_of(self, state: np.ndarray) -> int:
        """Return the handle for a local state. Raises BackendError if the stages have lost theirs."""
        if id(state) not in self._handles:
            raise BackendError("the other machines' part of it was lost with one of them")
        return self._handles[id(state)]

    def steps(self, batches: Sequence[Sequence[Row]]) -> list[Step]:
        """Return the waiting operations, and a pass for each batch. Any passes before those have no rows."""
        self._forget()
        operations, self._operations = tuple(self._operations), []
        starts = range(0, max(1, len(operations)), MAX_OPERATIONS)
        *steps, last = (Step(job=0, operations=operations[start : start + MAX_OPERATIONS]) for start in starts)
        for rows in batches:
            steps.append(_with_rows(last, rows))
            self.table.append(steps[-1].runs)
            last = Step(job=0)
        return steps

    def _forget(self) -> None:
        while self._unused:
            self.operate(OperationKind.FORGET, 0, self._unused.popleft())


def _release(handles: dict[int, int], key: int, unused: deque[int]) -> None:
    unused.append(handles.pop(key))


def _with_rows(step: Step, rows: Sequence[Row]) -> Step:
    step, first = replace(step, runs=runs_of([row.sequences for row in rows])), rows[0].token
    if not isinstance(first, ImageToken):
        return replace(step, tokens=tuple([int(row.token) for row in rows]))
    image = ImagePart(height=first.image.height, width=first.image.width, index=first.index)
    return replace(step, rows=embeddings(first, len(rows)).astype("<f4").tobytes(), image=image)


class PooledContext(ViewContext):
    """A context whose sequences also exist on the stages. It precedes a draft head's class among the bases."""

    failure_log_level = logging.INFO  # The node reports a lost stage once, and each request would repeat that.
    undoes_last_pass_only = True
    stages: Stages
    max_deferred = 0
    """How many passes without logits `decode` may leave at the stages. They are computed here before anything else."""
    pass_rows = 0
    """From the stages' last reply; see `RowsGiven`."""

    def _open(self) -> None:
        self._deferred: deque[tuple[int, Sequence[Row]]] = deque()
        """Passes whose rows this machine has not computed, each with its first row's index in its `decode` call."""
        self._unsent: list[Step] = []
        self._in_flight = 0
        super()._open()

    @property
    def micro_batch(self) -> int:
        """The most rows in a pass."""
        return GPU_MICRO_BATCH if self.model.offloaded else CPU_MICRO_BATCH

    def min_checkpoint_interval(self) -> int:
        return PASSES_PER_CHECKPOINT * self.micro_batch

    @property
    def deferred_rows(self) -> int:
        """The number of rows that `decode` has left at the stages."""
        return sum(len(batch) for _, batch in self._deferred)

    def decode(self, rows: Sequence[Row], hidden: np.ndarray | None = None) -> None:
        if self.failure:
            raise BackendError(self.failure)
        size = self.micro_batch
        if isinstance(rows[0].token, ImageToken) and self.model.images is ImageMode.BIDIRECTIONAL:
            size = len(rows)
        batches = {start: rows[start : start + size] for start in range(0, len(rows), size)}
        self._unsent += self.stages.steps([*batches.values()])
        self._deferred += batches.items()
        self._logits: dict[int, np.ndarray] = {}
        self._finish_passes(0 if any(row.wanted for row in rows) else self.max_deferred)

    def _finish_passes(self, keep: int = 0) -> None:
        """Compute all but the latest `keep` passes here. Raises BackendError, after which the context has failed."""
        while len(self._deferred) > keep:
            start, batch = self._deferred.popleft()
            try:
                while not (output := self._collect(batch[0].position)):
                    pass  # That pass had only operations.
                super().decode(batch, np.frombuffer(output, "<f4").reshape(len(batch), -1))
            except BackendError as error:
                self._failure = self._failure or str(error)  # The stages are ahead of this machine now.
                self._deferred.clear()
                raise
            for number, row in enumerate(batch):
                if row.wanted:
                    self._logits[start + number] = super().logits(number)

    def _collect(self, position: int) -> bytes:
        steps, self._unsent = tuple(self._unsent), []
        given = self.stages.ask(StepsWanted(steps, self.stages.row_bytes, 0, self._in_flight > 0, position))
        self._in_flight += len(steps) - 1
        self.pass_rows = given.pass_rows
        if given.error or given.renewed:
            self.stages = self.stages.emptied()
            raise PartMissing(given.error or "a machine of the pool was replaced")
        return given.rows

    def logits(self, row: int) -> np.ndarray:
        return self._logits[row]

    def reopen(self) -> None:
        super().reopen()
        for sequence in range(self.stages.table.limits.sequences):
            self._truncate(sequence, 0)

    def cut(self, sequence: int, start: int = 0) -> None:
        with suppress(BackendError):  # The context has failed then, and is reopened before its next pass.
            self._finish_passes()
        super().cut(sequence, start)
        self._truncate(sequence, start)

    def _truncate(self, sequence: int, length: int) -> None:
        if length < self.stages.table.length(sequence) and not self.failure:
            self.stages.operate(OperationKind.TRUNCATE, sequence, length=length)

    def share(self, source: int, target: int, end: int, start: int = 0) -> None:
        assert not start, "only the disk cache shares the middle of a sequence"
        self._finish_passes()
        super().share(source, target, end)
        if not self.failure:
            self.stages.operate(OperationKind.COPY, target, source, end)

    def first_position(self, sequence: int) -> int:
        """Return the oldest position that every machine is sure to have (clause SQ-5)."""
        return max(super().first_position(sequence), self.stages.table.floor(sequence) - self.model.window + 1)

    def mark(self, sequence: int = 0) -> np.ndarray:
        self._finish_passes()
        state = super().mark(sequence)
        self.stages.save(OperationKind.CHECKPOINT, sequence, state)
        return state

    def restore(self, mark: np.ndarray, sequence: int = 0) -> None:
        self._finish_passes()
        handle = self.stages.handle_of(mark)
        super().restore(mark, sequence)
        self.stages.operate(OperationKind.RESTORE, sequence, handle)

    def save(self, sequence: int) -> SavedSequence:
        self._finish_passes()
        if not self.stages.can_save(sequence):
            raise BackendError("another machine of the pool has no memory for it")
        saved = super().save(sequence)
        self.stages.save(OperationKind.SAVE, sequence, saved.data)
        return saved

    def load(self, saved: SavedSequence, sequence: int) -> None:
        self._finish_passes()
        handle = self.stages.handle_of(saved.data)
        super().load(saved, sequence)
        self.stages.operate(OperationKind.RESTORE, sequence, handle)


class PooledTarget(LlamaCppTarget):
    """A target whose first layers run on `num_stages` other machines."""

    num_stages: int

    def stream_prefill(self, key: Hashable, prefix: Sequence[int]) -> int:
        """See `StreamsPrefill`."""
        context = self._engine.shared
        assert isinstance(context, PooledContext)
        before, computed, context.pass_rows = -1, self.cached(key, prefix), MIN_MICRO_BATCH
        try:
            while True:
                size = min(context.micro_batch, max(MIN_MICRO_BATCH, context.pass_rows))
                # The count of computed positions falls if a stage was replaced.
                goes_on = context.pass_rows > 0 and before < computed < len(prefix) - size
                context.max_deferred = PASSES_PER_STAGE * self.num_stages if goes_on else 0
                before, computed = computed, self._engine.prefill(key, prefix, size)
                self._catch_up(key, prefix[: computed - context.deferred_rows])
                if not goes_on:
                    return computed
        finally:
            context.max_deferred = 0


class PooledChainTarget(PooledTarget, ChainTarget):
    """A `PooledTarget` with recurrent layers or a sliding window."""


class LlamaCppVerifier:
    """See `PoolVerifier`. Raises BackendError if no cache fits beside the weights.

    :param weights: identifies the model's files, for its numeric profile.
    :param vocab_size: the tokenizer's size, if the file's vocabulary is padded.
    :param suppressed: ids never to generate.
    """

    def __init__(
        self,
        loaded: LoadedView,
        name: str,
        digests: tuple[bytes, ...],
        weights: str,
        vocab_size: int | None = None,
        suppressed: Sequence[int] = (),
    ) -> None:
        model, self._loaded, self._weights = loaded.model, loaded, weights
        self._vocab_size = _checked_vocab_size(model, vocab_size)
        model.suppressed = [token for token in suppressed if token < model.vocab_size]
        model.contexts = type("PooledContext", (PooledContext, model.contexts), {})
        context = loaded.open_context()
        assert isinstance(context, PooledContext) and context.shared is not None
        self._context, self._shape, self._is_used = context, context.shared, False
        rollback = context.snapshots if model.recurrent else BATCH_ROWS if model.window else None
        window = None if model.recurrent else model.window or None
        if model.separate_caches:  # This allows any truncation, but no shared positions (clause SQ-5).
            rollback, window = BATCH_ROWS, U32
        self.limits = SequenceLimits(sequences=context.spare.stop, rollback=rollback, window=window)
        self.trees = not model.chains_only
        """See `PrefersChains`."""
        total, text = loaded.source.layers, loaded.profile_text
        self.held = StageInfo(name, loaded.layers, total, digests, text, self._shape.cells, loaded.max_context)

    def pooled_target(self, layout: Layout, ask: AskStages) -> TargetBackend:
        loaded, context, model = self._loaded, self._context, self._loaded.model
        table = SequenceTable(self.limits, layout.slots, layout.saved_slots)
        context.stages, context.positions = Stages(table, ask, 4 * model.ports.row_width), layout.slots
        if self._is_used:
            context.reopen()
        self._is_used = True
        demand = replace(loaded.demand, max_context=layout.max_context, cache_tokens=None)
        swap, checkpoints = plan_swap(self._shape, loaded.footprint, demand, free_system_bytes(model, loaded.plan))
        if layout.saved_slots is not None:
            swap = replace(swap, max_bytes=min(swap.max_bytes, layout.saved_slots * swap.position_bytes))
        engine, _ = _engine_for(context, demand, swap, checkpoints, self._vocab_size, PREFILL_CHUNK)
        cache_type = self._shape.cache_type.upper()
        kernels = f"llama.cpp in {library_version()}; pooled; fastest settings"
        profile = NumericProfile(self._weights, f"{model.description}, {cache_type} cache", kernels, identical=False)
        cache = f"{size_text(self._shape.bytes(loaded.footprint))} of KV cache for {layout.slots:,} tokens"
        placement = f"{loaded.plan.text}; {cache}" if loaded.plan else ""
        kind = PooledChainTarget if isinstance(engine, ChainEngine) else PooledTarget
        name, size = self.held.name, self._vocab_size
        target = kind(name, engine, size, engine.max_context, OUTPUT_ROWS, profile, loaded.has_head, None, placement)
        target.num_stages = len(layout.parts)
        return target
