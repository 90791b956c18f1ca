"""A later pipeline stage: runs a range of a model's layers for a first stage on another machine.

The first stage sends a row of hidden states per token, with the KV cache slots of the token and of its parent.
Following the parent links gives the path of slots that a token attends to.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from math import prod

import numpy as np
from llvmlite import ir

from dsdpmodels.base import BadRequest
from dsdpmodels.parts import StageInfo
from dsdpmodels.parts._slots import SlotTable

from .jit import Emitter, Library, i32p, i64
from .llama import Llama


@lru_cache(maxsize=1)
def _library() -> Library:
    """Compile `paths(parents, slots, positions, rows, paths, stride)`, which lists each row's slots by position.

    A sequence's slots may be scattered, and following them in Python would take longer than several layers.
    """
    module = ir.Module("dsdp_paths")
    e = Emitter(module, "paths", [i32p, i32p, i32p, i64, i32p, i64], public=True)
    parents, slots, positions, rows, paths, stride = e.fn.args
    b = e.b
    with e.loop(i64(0), rows) as r:
        last = b.sext(b.load(e.at(positions, r)), i64)
        path, slot = e.at(paths, b.mul(r, stride), last), e.var(b.load(e.at(slots, r)))
        with e.loop(i64(0), b.add(last, i64(1))) as back:
            b.store(e.get(slot), e.at(path, b.neg(back)))
            e.set(slot, b.load(e.at(parents, b.sext(e.get(slot), i64))))
    e.finish()
    return Library(module)


def paths_of(places: SlotTable, slots: np.ndarray, positions: np.ndarray) -> np.ndarray:
    """Return each row's path, ending in its own slot: int32 [rows, longest]. Both inputs are int32 [rows]."""
    paths = np.zeros((len(slots), int(positions.max()) + 1), np.int32)
    _library().function("paths")(
        places.parents.ctypes.data, slots.ctypes.data, positions.ctypes.data, len(slots), paths.ctypes.data,
        paths.shape[1],
    )  # fmt: skip
    return paths


class LlamaStage:
    """Runs rows through a `Llama` whose layer range starts after layer 0. Implements `ComputesPart`."""

    def __init__(self, model: Llama, held: StageInfo) -> None:
        """`held` describes this stage's layers to other machines."""
        self._model, self.held = model, held
        self._slot_table = SlotTable(model.slots, model.max_context)

    def make_room(self, slots: int, max_context: int, part: range | None = None) -> None:
        """Replace the KV cache with an empty one of `slots` positions, for the layers in `part` (None: all)."""
        self._model.make_room(slots, max_context, part)
        self._slot_table = SlotTable(slots, self._model.max_context)

    def compute(self, slots: Sequence[int], parents: Sequence[int], rows: bytes, coordinates: bytes = b"") -> bytes:
        """Run the layers on float32 `rows`, and return their output rows. Raises BadRequest or ContextFull."""
        model, size = self._model, 4 * self._model.width * len(slots)
        if len(rows) != size:
            raise BadRequest(
                f"the hidden states have the wrong size: got {len(rows)} bytes for "
                f"{len(slots)} rows, which take {size} bytes"
            )
        values = None
        if coordinates:
            if model.coordinates is None:
                raise BadRequest("the rows have coordinates, but this model uses only their positions")
            values = model.coordinates.decode(coordinates, slots, parents, model.max_context)
        positions, slot_ids = self._slot_table.put(slots, parents), np.array(slots, np.int32)
        if model.coordinates is not None:
            model.coordinates.put(slot_ids, positions, values)
        paths = paths_of(self._slot_table, slot_ids, positions)
        hidden = np.frombuffer(rows, "<f4").reshape(len(slots), -1)
        return model.through(hidden, positions, slot_ids, paths).astype("<f4", copy=False).tobytes()

    def state(self, slots: Sequence[int]) -> bytes:
        """Export the keys and values in `slots`, layer by layer."""
        if reason := self._model.why_no_transfer:
            raise BadRequest(f"the model has {reason}, whose state cannot be exported")
        pool = self._model.pool
        return pool.state(np.array(slots)).astype(pool.cell, copy=False).tobytes()

    def restore(self, slots: Sequence[int], parents: Sequence[int], state: bytes) -> None:
        """Import keys and values, the reverse of `state`. Raises BadRequest or ContextFull."""
        model = self._model
        if reason := model.why_no_transfer:
            raise BadRequest(f"the model has {reason}, whose state cannot be imported")
        shape = len(model.part), 2, model.config.kv_heads, len(slots), model.config.head_dim
        size = prod(shape) * model.pool.cell.itemsize
        if len(state) != size:
            raise BadRequest(f"got {len(state)} bytes of KV cache for {len(slots)} positions, which take {size} bytes")
        self._slot_table.put(slots, parents)
        model.put_state(np.array(slots), np.frombuffer(state, model.pool.cell).reshape(shape))
