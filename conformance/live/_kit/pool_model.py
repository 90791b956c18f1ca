"""The suite's model of a seat's sequences (spec/sequences.md), which shares no code with the reference nodes."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter

from conformance import reference
from dsdproto.registry import OperationKind
from dsdproto.wire.messages import Operation, SequenceLimits

RowInput = tuple[tuple[int, ...], int]
"""(the row's sequences, its token)."""
RANDOM_HANDLES = (5, 5 + (1 << 8), 5 + (1 << 16), 5 + (1 << 24), 5 + (1 << 31))
"""The handles of random passes. A stage that keeps too few bits confuses them."""
RANDOM_MAX_LENGTH = 60
"""The most positions in a sequence of random passes."""


@dataclass(frozen=True, eq=False)
class Position:
    """A position equals only itself, even if another one has the same tokens before it."""

    context: int
    """TM-1's context after it"""


class SequenceModel:
    """The positions and floors of a seat's sequences, and its handles."""

    def __init__(self, limits: SequenceLimits) -> None:
        self.limits = limits
        self.sequences: list[tuple[Position, ...]] = [()] * limits.sequences
        self._floors = [0] * limits.sequences
        self._saved: dict[int, tuple[int, tuple[Position, ...]]] = {}
        """by handle: the kind of the operation that saved it, and the positions"""

    def floor(self, sequence: int) -> int:
        """Return the floor that applies to a sequence (clause SQ-5)."""
        floor = self._floors[sequence]
        return 0 if self.limits.rollback is None or floor < (self.limits.window or 0) else floor

    def context(self, sequence: int) -> int:
        """Return TM-1's context after a sequence."""
        return self.sequences[sequence][-1].context if self.sequences[sequence] else reference.context_of([])

    def unlimited_copy(self) -> SequenceModel:
        """Return a model of the same positions, without handles or floors."""
        copy = SequenceModel(SequenceLimits(sequences=self.limits.sequences))
        copy.sequences = list(self.sequences)
        return copy

    def allows(self, operation: Operation) -> bool:
        """Return whether the condition of an operation on the seat's sequences holds (clause SQ-4)."""
        own, other, length = self.sequences[operation.sequence], operation.other, operation.length
        match operation.kind:
            case OperationKind.TRUNCATE:
                return not 0 < length < self.floor(operation.sequence)
            case OperationKind.COPY:
                return self.limits.rollback is None and not own and length <= len(self.sequences[other])
            case OperationKind.SAVE | OperationKind.CHECKPOINT:
                return other not in self._saved
            case OperationKind.RESTORE if other in self._saved:
                kind, saved = self._saved[other]
                return not own if kind == OperationKind.SAVE else own[: len(saved)] == saved
        return operation.kind == OperationKind.FORGET and other in self._saved

    def can_share(self, sequences: Sequence[int]) -> bool:
        """Return whether a run may have these sequences (clauses SQ-3 and SQ-5)."""
        is_allowed = len(sequences) == 1 or self.limits.rollback is None
        return is_allowed and len({self.sequences[each] for each in sequences}) == 1

    def operate(self, operation: Operation) -> None:
        assert self.allows(operation), f"the case's own operation is invalid: {operation}"
        sequence, other, length = operation.sequence, operation.other, operation.length
        match operation.kind:
            case OperationKind.TRUNCATE if length < len(self.sequences[sequence]):
                self.sequences[sequence] = self.sequences[sequence][:length]
                self._floors[sequence] = length
            case OperationKind.COPY:
                self.sequences[sequence] = self.sequences[other][:length]
            case OperationKind.SAVE | OperationKind.CHECKPOINT:
                self._saved[other] = operation.kind, self.sequences[sequence]
            case OperationKind.RESTORE:
                self.sequences[sequence] = self._saved[other][1]
                self._floors = [len(each) for each in self.sequences]
            case OperationKind.FORGET:
                del self._saved[other]

    def append(self, rows: Sequence[RowInput]) -> list[int]:
        """Add all rows of a pass, and return the context before each."""
        before, contexts = [len(each) for each in self.sequences], []
        for sequences, run in groupby(rows, key=itemgetter(0)):
            assert self.can_share(sequences), f"the case's own run is invalid: {sequences}"
            own, context = list(self.sequences[sequences[0]]), self.context(sequences[0])
            for _, token in run:
                contexts.append(context)
                context = reference.context_after(context, token)
                own.append(Position(context))
            for sequence in sequences:
                self.sequences[sequence] = tuple(own)
        if rows:
            rollback = self.limits.rollback or 0
            lengths = [len(each) for each in self.sequences]
            self._floors = [max(old + 1, new - rollback) if new > old else new for old, new in zip(before, lengths)]
        return contexts

    def random_operation(self, rng: random.Random) -> Operation:
        """Return an operation that may or may not be allowed. Lengths are often at or next to a limit."""
        kind = rng.choice([*OperationKind, OperationKind.TRUNCATE, OperationKind.RESTORE])
        sequence = rng.randrange(self.limits.sequences)
        other = rng.choice(range(self.limits.sequences) if kind == OperationKind.COPY else RANDOM_HANDLES)
        size, floor = len(self.sequences[other if kind == OperationKind.COPY else sequence]), self.floor(sequence)
        length = rng.choice(
            [0, floor, max(0, floor - 1), size, size + 1, rng.randint(0, size), rng.choice(RANDOM_HANDLES)]
        )
        return Operation(kind=int(kind), sequence=sequence, other=other, length=length)

    def random_rows(self, rng: random.Random, vocabulary_size: int) -> list[RowInput]:
        """Return valid rows for a pass: chains and trees, in any order of sequences."""
        # Sequences with equal marks have the same positions.
        marks: list[object] = list(self.sequences)
        lengths = [len(each) for each in self.sequences]
        rows: list[RowInput] = []
        for _ in range(rng.randrange(6)):
            chosen = rng.randrange(len(marks))
            equal = [each for each, mark in enumerate(marks) if mark == marks[chosen] and self.limits.rollback is None]
            sequences = tuple(sorted({chosen, *(each for each in equal if rng.random() < 0.7)}))
            count, mark = min(rng.randint(1, 5), RANDOM_MAX_LENGTH - lengths[chosen]), object()
            rows += [(sequences, rng.randrange(vocabulary_size)) for _ in range(count)]
            for sequence in sequences if count else ():
                marks[sequence], lengths[sequence] = mark, lengths[sequence] + count
        return rows
