"""TM-1 in parts: the head and the stages of a group, to try everything around the computing without a real model."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import repeat

import numpy as np

from dsdproto.policy.splitting import offered
from dsdproto.testmodel import CONTEXT_START, LAYERS, TestModel, through

from .base import BadRequest, ModelError, NumericProfile
from .own.scoring import TreeTarget
from .parts import Held
from .parts.places import Places
from .parts.split import Ask, SplitModel, before
from .tm1 import MAX_CONTEXT, Tm1Target, parse_options

SLOTS = 1 << 16
"""Any number would do."""
ROW = np.dtype(">u8")


class _Layers:
    """What some layers keep of positions, by slot."""

    def __init__(self, part: range, slots: int) -> None:
        self._part, self._contexts = part, [CONTEXT_START] * slots

    def through(self, rows: Iterable[int], slots: Iterable[int], parents: Iterable[int]) -> list[int]:
        found = []
        for row, slot, parent in zip(rows, slots, parents):
            context = CONTEXT_START if parent == slot else self._contexts[parent]
            row, self._contexts[slot] = through(self._part.start, self._part.stop, row, context)
            found.append(row)
        return found

    def state(self, slots: Iterable[int]) -> bytes:
        return np.array([self._contexts[slot] for slot in slots], ROW).tobytes() * len(self._part)


def _held(model: TestModel, part: range, slots: int | None, max_context: int | None) -> Held:
    if not 0 <= part.start < part.stop <= LAYERS:
        raise ModelError(f"{model.name} has layers 0 to {LAYERS}, not {part.start} to {part.stop}")
    digests = tuple(repeat(bytes(32), len(part)))
    slots = offered(slots or SLOTS) if part.start else slots or SLOTS
    return Held(model.name, part, LAYERS, digests, f"tm-1 {model.name}\n", slots, max_context or MAX_CONTEXT)


class _Ends:
    """See `ComputesEnds`; the last layer's rows are the model's contexts."""

    def __init__(self, part: range, slots: int, max_context: int) -> None:
        self.slots, self.max_context, self._layers = slots, max_context, _Layers(part, slots)

    def begin(self, tokens: np.ndarray, positions: np.ndarray, slots: np.ndarray, paths: np.ndarray) -> np.ndarray:
        parents = before(positions, slots, paths)
        return np.array(self._layers.through(tokens.tolist(), slots.tolist(), parents.tolist()), ROW)[:, None]

    def end(self, given: np.ndarray) -> np.ndarray:
        return given


class _Logits:
    def __init__(self, model: TestModel) -> None:
        self._model = model

    def logits(self, hidden: np.ndarray) -> np.ndarray:
        """From contexts [rows, 1]."""
        return np.stack([self._model.row(context) for context in hidden[:, 0].tolist()])


class Tm1Head:
    """See `ComputesHead`."""

    def __init__(self, options: str, layers: int, slots: int | None = None, max_context: int | None = None) -> None:
        """`options`: what stands behind "tm-1:". Raises BadRequest and ModelError."""
        self._model = parse_options(options).target
        self.held = _held(self._model, range(layers), slots, max_context)

    def target(self, digests: Sequence[bytes], parts: int, slots: int, max_context: int, ask: Ask) -> TreeTarget:
        """See `ComputesHead`."""
        model, ends = self._model, _Ends(self.held.part, slots, max_context)
        profile: NumericProfile = Tm1Target(model).profile
        split = SplitModel(ends, parts, ask)
        return TreeTarget(model.name, split, _Logits(model), model.vocabulary, profile, Tm1Target.max_rows)


class Tm1Stage:
    """See `ComputesPart`."""

    def __init__(self, options: str, part: range, slots: int | None = None, max_context: int | None = None) -> None:
        """`options`: what stands behind "tm-1:". Raises BadRequest and ModelError."""
        self.held = _held(parse_options(options).target, part, slots, max_context)
        self.make_room(self.held.slots, self.held.max_context)

    def make_room(self, slots: int, max_context: int, part: range | None = None) -> None:
        """See `ComputesPart`."""
        self._places, self._layers = Places(slots, max_context), _Layers(part or self.held.part, slots)

    def compute(self, slots: Sequence[int], parents: Sequence[int], rows: bytes) -> bytes:
        """See `ComputesPart`."""
        if len(rows) != ROW.itemsize * len(slots):
            raise BadRequest(f"{len(rows)} bytes for {len(slots)} rows, which take {ROW.itemsize * len(slots)}")
        self._places.put(slots, parents)
        return np.array(self._layers.through(np.frombuffer(rows, ROW).tolist(), slots, parents), ROW).tobytes()

    def state(self, slots: Sequence[int]) -> bytes:
        """See `GivesState`."""
        return self._layers.state(slots)
