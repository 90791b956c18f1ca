"""A stage of a pool: apply a verifier's passes to a view that lacks the last layer."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from itertools import repeat
from typing import NamedTuple

import numpy as np

from dsdpmodels import memory
from dsdpmodels.base import BackendError, BadRequest
from dsdpmodels.llamacpp._images import ImageMode
from dsdpmodels.llamacpp._memory_plan import free_system_bytes, plan_swap
from dsdpmodels.llamacpp.loading import thread_count
from dsdpmodels.llamacpp.model import Row, SavedSequence
from dsdpmodels.llamacpp.quantise import dequantize
from dsdpmodels.llamacpp.sessions import STEP
from dsdpmodels.parts import StageInfo
from dsdproto._images import ImageToken
from dsdproto._sequences import num_rows, row_sequences
from dsdproto.policy._layer_split import slots_to_offer
from dsdproto.registry import DIGEST_BYTES, OperationKind
from dsdproto.wire.messages import Image, Operation, SequenceLimits, Step

from .model import LoadedView, ViewContext
from .view import EMBEDDINGS


class _Pass(NamedTuple):
    """Rows to compute."""

    rows: list[Row]
    hidden: np.ndarray | None
    """their input, float32 [rows, width]; None if the view looks up their tokens"""

    def select(self, places: Sequence[int]) -> _Pass:
        return _Pass([self.rows[place] for place in places], None if self.hidden is None else self.hidden[places])

    def run(self, context: ViewContext) -> np.ndarray:
        context.decode(self.rows, self.hidden)
        return context.output(len(self.rows))


class LlamaCppStage:
    """See `PoolStage`. Raises BackendError if no cache fits beside the weights."""

    def __init__(self, loaded: LoadedView, name: str, digests: tuple[bytes, ...]) -> None:
        model, self._loaded = loaded.model, loaded
        model.contexts = ViewContext
        shape = loaded.open_context().shared
        assert shape is not None
        self._shape = shape
        swap, _ = plan_swap(shape, loaded.footprint, loaded.demand, free_system_bytes(model, loaded.plan))
        self.held = StageInfo(
            name,
            loaded.layers,
            loaded.source.layers,
            digests,
            loaded.profile_text,
            slots_to_offer(shape.cells),
            loaded.max_context,
            shape.sessions + shape.spare,
            swap.max_bytes // swap.position_bytes,
        )
        self.placement = loaded.plan.text if loaded.plan else ""
        """See `ReportsPlacement`."""
        self.close_sequences()

    def open_sequences(self, slots: int, limits: SequenceLimits) -> None:
        self.close_sequences()
        model, rollback = self._loaded.model, limits.rollback
        max_window = 0 if model.recurrent else model.window
        if model.needs_checkpoints and (rollback is None or (limits.window or 0) > max_window):
            raise BadRequest("these layers have a recurrent state or a sliding window, which limits their rollback")
        if model.separate_caches and rollback is None:
            raise BadRequest("these layers have a separate cache for each sequence, so they cannot share positions")
        self._rollback = (rollback or 0) if model.recurrent else 0
        snapshots = self._rollback if self._rollback <= self._shape.snapshots else 0
        cells = slots + -slots % STEP
        shape = replace(self._shape, cells=cells, sessions=limits.sequences, spare=0, snapshots=snapshots)
        context = model.open_shared(shape, thread_count(self._loaded.demand.compute))
        assert isinstance(context, ViewContext)
        self._context: ViewContext | None = context
        self._lengths = [0] * limits.sequences

    def close_sequences(self) -> None:
        self._context = None
        self._saved: dict[int, tuple[int, SavedSequence | np.ndarray]] = {}
        """By handle: the length, and the copy or checkpoint."""
        self._replays: dict[int, tuple[np.ndarray, _Pass]] = {}
        """By sequence, if snapshots cannot undo the latest pass: the checkpoint before it, and its rows."""

    def step(self, step: Step) -> bytes:
        context = self._context
        assert context is not None, "a stage takes passes only while it has a seat"
        hidden = self._hidden(step) if step.runs else None
        for operation in step.operations:
            self._operate(context, operation)
        if not step.runs:
            return b""
        return self._compute(context, _Pass(self._rows(step), hidden)).astype("<f4", copy=False).tobytes()

    def _compute(self, context: ViewContext, batch: _Pass) -> np.ndarray:
        """Return the output rows of a pass. If snapshots could not undo it, first checkpoint its sequences."""
        places = defaultdict(list)
        for place, row in enumerate(batch.rows):
            places[row.sequences[0]].append(place)
        lengths = [len(own) for own in places.values()]
        # Whether snapshots work depends on the build and the device, and an uneven pass can mix them up.
        needs_replay = self._rollback and not (context.snapshots and len(set(lengths)) == 1)
        # The first row of a pass cannot be removed (clause SQ-5).
        removable = {sequence: own for sequence, own in places.items() if needs_replay and len(own) > 1}
        self._replays = {sequence: (context.mark(sequence), batch.select(own)) for sequence, own in removable.items()}
        if context.model.can_batch(lengths):
            return batch.run(context)
        output = np.empty((len(batch.rows), context.model.ports.row_width), np.float32)
        for own in places.values():
            output[own] = batch.select(own).run(context)
        return output

    def _hidden(self, step: Step) -> np.ndarray | None:
        """Return the view's input, float32 [rows, width], or None if it looks up the tokens itself."""
        source, ports = self._loaded.source, self._loaded.model.ports
        if step.tokens is not None:
            if max(step.tokens) >= source.vocab_size:
                raise BadRequest(f"the token {max(step.tokens)} has no embedding")
            table = source.tensors[EMBEDDINGS]
            return dequantize(table.data[list(step.tokens)], table.tensor_type, source.width) if ports.entry else None
        if len(step.rows or b"") != 4 * ports.row_width * num_rows(step):
            raise BadRequest(f"got {len(step.rows or b'')} bytes for {num_rows(step)} rows of {ports.row_width} floats")
        hidden = np.frombuffer(step.rows or b"", "<f4").reshape(-1, ports.row_width)
        if not np.isfinite(hidden).all():
            raise BadRequest("got hidden states with NaN or infinity")
        return hidden

    def _rows(self, step: Step) -> list[Row]:
        rows = []
        for token, sequences in zip(step.tokens or repeat(0), row_sequences(step)):
            rows.append(Row(token, self._lengths[sequences[0]], sequences, True))
            for sequence in sequences:
                self._lengths[sequence] += 1
        if (part := step.image) is None:
            return rows
        mode = self._loaded.model.images
        if mode is None or (mode is ImageMode.BIDIRECTIONAL and len(rows) != part.height * part.width):
            raise BadRequest("this model takes no images, or only whole ones")
        if part.index > rows[0].position:
            raise BadRequest(f"row {part.index} of an image cannot be at position {rows[0].position}")
        position, width = rows[0].position - part.index, self._loaded.source.width
        image = Image(position=position, height=part.height, width=part.width, hidden=width, digest=bytes(DIGEST_BYTES))
        return [row._replace(token=ImageToken(image, index, 0)) for index, row in enumerate(rows, part.index)]

    def _truncate(self, context: ViewContext, sequence: int, length: int) -> None:
        if length and sequence in self._replays:
            checkpoint, batch = self._replays.pop(sequence)
            if start := batch.rows[0].position:
                context.restore(checkpoint, sequence)
            context.cut(sequence, start)
            batch.select(range(length - start)).run(context)
        else:
            context.cut(sequence, length)
        self._lengths[sequence] = length

    def _operate(self, context: ViewContext, operation: Operation) -> None:
        sequence, other = operation.sequence, operation.other
        match operation.kind:
            case OperationKind.TRUNCATE if operation.length < self._lengths[sequence]:
                self._truncate(context, sequence, operation.length)
            case OperationKind.COPY:
                context.share(other, sequence, operation.length)
                self._lengths[sequence] = operation.length
            case OperationKind.SAVE | OperationKind.CHECKPOINT:
                self._saved[other] = self._lengths[sequence], self._save(context, operation)
            case OperationKind.RESTORE:
                self._lengths[sequence], state = self._saved[other]
                if isinstance(state, SavedSequence):
                    context.load(state, sequence)
                else:
                    if context.model.needs_checkpoints:
                        context.restore(state, sequence)
                    context.cut(sequence, self._lengths[sequence])
            case OperationKind.FORGET:
                del self._saved[other]

    def _save(self, context: ViewContext, operation: Operation) -> SavedSequence | np.ndarray:
        state: SavedSequence | np.ndarray = np.empty(0, np.uint8)  # Truncation restores a full-attention cache.
        if operation.kind == OperationKind.SAVE:
            state = context.save(operation.sequence)
        elif context.model.needs_checkpoints:
            state = context.mark(operation.sequence)
        if memory.free_bytes() < state.nbytes:
            raise BackendError("not enough free memory for further copies of the KV cache")
        return state
