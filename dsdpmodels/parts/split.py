"""The model at the head of a split target: computes the first layers here, and asks for the rows of the others."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import numpy as np

from dsdpmodels.base import BackendError
from dsdproto.roles.work import LayersWork, RowsGiven, RowsWanted

PIECE = 256
"""Rows of one request, where a part has to be told again what it lost."""

Ask = Callable[[RowsWanted], RowsGiven]


class PartMissing(BackendError):
    """Nobody computes a part of the target now; the text says which one, and who did."""


class ComputesEnds(Protocol):
    """The first layers, and what stands before and behind all layers."""

    slots: int
    max_context: int

    def begin(self, tokens: np.ndarray, positions: np.ndarray, slots: np.ndarray, paths: np.ndarray) -> np.ndarray:
        """Rows behind the first layers, [rows, width]; arguments as of `Llama.forward`."""
        ...

    def end(self, given: np.ndarray) -> np.ndarray:
        """Hidden states from rows behind the last layer."""
        ...


class SplitModel:
    """Computes rows (see `ComputesRows` in `own.rows`), with the bits of the whole model.

    It keeps every row that it sent, so that a machine that takes a lost one's place can be told what it has to know:
    that much of it that the present forward builds on.

    While `ask` waits for rows, others may call `forward` and `take` for slots of their own.
    """

    def __init__(self, ends: ComputesEnds, parts: int, ask: Ask) -> None:
        """`parts`: how many others there are; `ask`: brings the rows of one, and may take long."""
        self.slots, self.max_context = ends.slots, ends.max_context
        self._ends, self._ask = ends, ask
        self.trail = getattr(ends, "trail", None)
        """of the head's recurrent layers, which those of the stages go along with"""
        self._sent: list[np.ndarray | None] = [None] * parts
        """by part: the last row that went to each slot"""
        self._there = np.zeros((parts, ends.slots), bool)
        """by part and slot: whether whoever computes it now knows that row"""
        self._renewed = [False] * parts
        """by part: whether somebody else computed it before"""
        self._heard = [0] * parts
        """by part: the last machine that came new"""

    def forward(self, tokens: np.ndarray, positions: np.ndarray, slots: np.ndarray, paths: np.ndarray) -> np.ndarray:
        """Hidden states; see `Llama.forward`. Raises PartMissing."""
        rows = self._ends.begin(tokens, positions, slots, paths)
        for part in range(len(self._sent)):
            rows = self._through(part, rows, positions, slots, paths)
        return self._ends.end(rows)

    def take(self, tokens: np.ndarray, positions: np.ndarray, slots: np.ndarray, paths: np.ndarray) -> None:
        """`forward` without hidden states: nothing has to come back from the last part. Raises PartMissing."""
        rows = self._ends.begin(tokens, positions, slots, paths)
        for part in range(len(self._sent)):
            rows = self._through(part, rows, positions, slots, paths, wanted=part < len(self._sent) - 1)

    def _through(
        self,
        part: int,
        rows: np.ndarray,
        positions: np.ndarray,
        slots: np.ndarray,
        paths: np.ndarray,
        wanted: bool = True,
    ) -> np.ndarray:
        sent = self._sent[part]
        if sent is None:
            sent = self._sent[part] = np.empty((self.slots, rows.shape[1]), rows.dtype)
        sent[slots], self._there[part, slots] = rows, True
        asked = _work(slots, before(positions, slots, paths), rows, wanted)
        while True:
            missing, parents = self._missing(part, positions, paths) if self._renewed[part] else (slots[:0], slots[:0])
            work = _work(missing, parents, sent[missing], wanted=False) if len(missing) else asked
            given = self._ask(RowsWanted(part, work, heard=self._heard[part]))
            if given.error:
                raise PartMissing(given.error)
            if given.renewed:
                if not given.turn or given.turn > self._heard[part]:  # else another forward was told first
                    self._heard[part], self._there[part] = given.turn, False
                    self._renewed[part] = True
                self._there[part, slots] = True
            elif work is not asked:
                self._there[part, missing] = True
            elif not wanted:
                return rows
            elif len(given.rows) != len(asked.rows):
                raise BackendError(f"{len(given.rows)} bytes came back for {len(slots)} rows, not {len(asked.rows)}")
            else:
                return np.frombuffer(given.rows, rows.dtype).reshape(rows.shape)

    def _missing(self, part: int, positions: np.ndarray, paths: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Slots that these paths lead through and the part does not know, the earliest positions first, and the slots
        before them.
        """
        on_path = np.arange(paths.shape[1]) <= positions[:, None]
        row, position = np.nonzero(on_path & ~self._there[part][paths])
        found, first = np.unique(paths[row, position], return_index=True)
        order = np.argsort(position[first], kind="stable")[:PIECE]
        row, position = row[first][order], position[first][order].astype(np.int32)
        return found[order], before(position, found[order], paths[row])


def before(positions: np.ndarray, slots: np.ndarray, paths: np.ndarray) -> np.ndarray:
    """The slot of the position before each row's; its own, where there is none."""
    return np.where(positions > 0, paths[np.arange(len(slots)), np.maximum(positions - 1, 0)], slots)


def _work(slots: np.ndarray, parents: np.ndarray, rows: np.ndarray, wanted: bool = True) -> LayersWork:
    return LayersWork(tuple(slots.tolist()), tuple(parents.tolist()), rows.tobytes(), wanted)
