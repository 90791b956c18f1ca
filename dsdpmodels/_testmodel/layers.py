"""The layers of the test model TM-1, for pipeline stages, pipeline heads, and whole targets that act as a stage.

TM-1 is a deterministic integer function that stands in for an LLM. A position's activations are one 64-bit
integer, and so is its KV cache entry.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import repeat

import numpy as np

from dsdpmodels.base import BadRequest, ModelError
from dsdpmodels.parts import StageInfo
from dsdpmodels.parts._slots import SlotTable
from dsdproto.policy._layer_split import slots_to_offer
from dsdproto.testmodel import CONTEXT_START, LAYERS, TestModel
from dsdproto.testmodel import through as run_layers

SLOTS = 1 << 16
"""Default number of cache slots. The value is arbitrary."""
ROW = np.dtype(">u8")


class Layers:
    """A range of TM-1 layers, with their cached state for each slot."""

    def __init__(self, part: range, slots: int) -> None:
        self._layer_range, self._kv_cache = part, [CONTEXT_START] * slots

    def through(self, rows: Iterable[int], slots: Iterable[int], parents: Iterable[int]) -> list[int]:
        """Run the layers on `rows`. Each parent is the preceding position's slot, or the row's own at position 0."""
        found = []
        for row, slot, parent in zip(rows, slots, parents):
            kv_entry = CONTEXT_START if parent == slot else self._kv_cache[parent]
            row, self._kv_cache[slot] = run_layers(self._layer_range.start, self._layer_range.stop, row, kv_entry)
            found.append(row)
        return found

    def state(self, slots: Iterable[int]) -> bytes:
        return np.array([self._kv_cache[slot] for slot in slots], ROW).tobytes() * len(self._layer_range)

    def restore(self, slots: Sequence[int], state: bytes) -> None:
        """Store the result of :meth:`state`. Raises BadRequest."""
        size = ROW.itemsize * len(slots) * len(self._layer_range)
        if len(state) != size:
            raise BadRequest(f"got {len(state)} bytes of state for {len(slots)} positions, which take {size}")
        for slot, kv_entry in zip(slots, np.frombuffer(state, ROW).tolist()):
            self._kv_cache[slot] = kv_entry


def stage_info(model: TestModel, part: range, slots: int | None, max_context: int) -> StageInfo:
    """Describe some layers to other machines. Raises ModelError if the model lacks them."""
    if not 0 <= part.start < part.stop <= LAYERS:
        raise ModelError(f"invalid layer range: {model.name} has layers 0 to {LAYERS}, not {part.start} to {part.stop}")
    digests = tuple(repeat(bytes(32), len(part)))
    # Stages after the head advertise spare slots, so that the requested number remains usable.
    slots = slots_to_offer(slots or SLOTS) if part.start else slots or SLOTS
    return StageInfo(model.name, part, LAYERS, digests, f"tm-1 {model.name}\n", slots, max_context)


class LayersStage:
    """A pipeline stage (`ComputesPart`) that runs the TM-1 layers of a `StageInfo` for a remote head."""

    def __init__(self, held: StageInfo) -> None:
        self.held = held  # the layer range and cache size
        self.make_room(held.slots, held.max_context)

    def make_room(self, slots: int, max_context: int, part: range | None = None) -> None:
        """Replace the cache with an empty one of `slots` positions. `part` selects the layers to run (None: all)."""
        self._slot_table, self._layers = SlotTable(slots, max_context), Layers(part or self.held.part, slots)

    def compute(self, slots: Sequence[int], parents: Sequence[int], rows: bytes, coordinates: bytes = b"") -> bytes:
        """Run the layers on encoded rows, and return the output rows. Raises BadRequest or ContextFull."""
        if len(rows) != ROW.itemsize * len(slots):
            raise BadRequest(f"got {len(rows)} bytes for {len(slots)} rows, which take {ROW.itemsize * len(slots)}")
        self._slot_table.put(slots, parents)
        return np.array(self._layers.through(np.frombuffer(rows, ROW).tolist(), slots, parents), ROW).tobytes()

    def state(self, slots: Sequence[int]) -> bytes:
        """Return the cached state of these slots, layer by layer (see `GivesState`)."""
        return self._layers.state(slots)

    def restore(self, slots: Sequence[int], parents: Sequence[int], state: bytes) -> None:
        """Store the result of :meth:`state` (see `RestoresState`)."""
        self._slot_table.put(slots, parents)
        self._layers.restore(slots, state)
