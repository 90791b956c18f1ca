"""A seat's sequences and handles, and its passes (clauses SQ-3 to SQ-7). Messages are CBOR maps."""

from __future__ import annotations

from typing import Any

import torch
from model import Layers

TRUNCATE, COPY, SAVE, CHECKPOINT, RESTORE, FORGET = range(0, 12, 2)
MESSAGE_INVALID, MESSAGE_UNEXPECTED, MODEL_UNAVAILABLE = 0x000C, 0x000E, 0x0106
CONTEXT_TOO_LONG, COMPUTE_FAILED = 0x010C, 0x011C
MAX_PASS_ROWS, MAX_HANDLES = 512, 4096
Message = dict[int, Any]


class Refusal(Exception):
    """Its arguments are the code, clause and text of an ERROR."""


def require(holds: object, clause: str, text: str, code: int = MESSAGE_INVALID) -> None:
    if not holds:
        raise Refusal(code, clause, text)


def _begins_with(sequence: list[torch.Tensor], start: list[torch.Tensor]) -> bool:
    """A position's state is one object, and it is the same only after the same positions."""
    return len(sequence) >= len(start) and (not start or sequence[len(start) - 1] is start[-1])


class Seat:
    """Takes the map of a SEAT. It and :meth:`step` raise Refusal."""

    def __init__(self, layers: Layers, offer: Message, seat: Message) -> None:
        is_offered = 7 in seat and (seat[1], [seat[2], seat[3]]) == (offer[2], offer[11])
        require(is_offered, "SQ-2", f"this stage has only sequences for the layers {offer[11]}", MODEL_UNAVAILABLE)
        require(seat[5] <= offer[5], "LY-2", f"the context is at most {offer[5]}", CONTEXT_TOO_LONG)
        self._layers, self._max_length = layers, min(seat[4], seat[5])
        self._rollback, self._window = seat[7].get(2), seat[7].get(4, 0)
        self._sequences: list[list[torch.Tensor]] = [[] for _ in range(seat[7][1])]
        self._floors = [0] * len(self._sequences)
        self._saved: dict[int, tuple[int, list[torch.Tensor]]] = {}
        self._fragments: list[Message] = []
        self._job = 0

    def step(self, step: Message) -> list[Message]:
        """Take a STEP, and return the PASSED messages that are due."""
        self._job += 1
        require(step[1] == self._job, "SQ-6", f"job {step[1]} is not job {self._job}")
        require(not self._fragments or (4 in step and 2 not in step), "SQ-6", "a later fragment must have only rows")
        require(10 not in step, "SQ-7", "this model takes no images", COMPUTE_FAILED)
        self._fragments.append(step)
        total = sum(run[1] for each in self._fragments for run in each.get(4, ()))
        require(total <= MAX_PASS_ROWS and (4 in step or not step.get(12)), "SQ-3", f"a pass of {total} rows")
        if step.get(12):
            return []
        fragments, self._fragments = self._fragments, []
        for operation in fragments[0].get(2, ()):
            self._operate(operation[1], operation[2], operation[3], operation[4])
        before = [len(each) for each in self._sequences]
        responses = [{1: each[1], 2: self._compute(each)} for each in fragments]
        if total and self._rollback is not None:
            lengths = zip(before, map(len, self._sequences))
            self._floors = [max(old + 1, new - self._rollback) if new > old else new for old, new in lengths]
        return responses

    def _operate(self, kind: int, number: int, other: int, length: int) -> None:
        require(number < len(self._sequences), "SQ-4", f"there is no sequence {number}")
        own, is_saved = self._sequences[number], other in self._saved
        if kind == TRUNCATE:
            floor = self._floors[number] * (self._rollback is not None and self._floors[number] >= self._window)
            require(not 0 < length < floor, "SQ-5", f"{length} is below the floor {floor}")
            if length < len(own):
                self._sequences[number], self._floors[number] = own[:length], length
        elif kind == COPY:
            has_source = other < len(self._sequences) and length <= len(self._sequences[other])
            require(has_source and not own and self._rollback is None, "SQ-4", f"cannot copy sequence {other}")
            self._sequences[number] = self._sequences[other][:length]
        elif kind in (SAVE, CHECKPOINT):
            require(not is_saved and len(self._saved) < MAX_HANDLES, "SQ-4", f"handle {other} is not available")
            self._saved[other] = kind, own
        elif kind == RESTORE and is_saved:
            saved_by, saved = self._saved[other]
            require(not own if saved_by == SAVE else _begins_with(own, saved), "SQ-4", f"cannot restore {other}")
            self._sequences[number] = saved
            self._floors = [len(each) for each in self._sequences]
        else:
            require(kind == FORGET and is_saved, "SQ-4", f"operation {kind} is invalid for handle {other}")
            del self._saved[other]

    def _inputs(self, step: Message, count: int) -> torch.Tensor:
        table = self._layers.embeddings
        if table is None:
            require(6 not in step and 8 in step, "SQ-3", "these layers take rows")
            require(len(step[8]) == 4 * count * self._layers.width, "SQ-3", "wrong size of rows", COMPUTE_FAILED)
            return torch.frombuffer(bytearray(step[8]), dtype=torch.float32).view(count, -1)
        require(8 not in step and len(step.get(6, b"")) == 3 * count, "SQ-3", "layer 0 takes one token for each row")
        tokens = [int.from_bytes(step[6][at : at + 3]) for at in range(0, 3 * count, 3)]
        require(max(tokens) < len(table), "SQ-3", f"token {max(tokens)} is outside the vocabulary")
        return table[tokens]

    def _compute(self, step: Message) -> bytes:
        counts = [run[1] for run in step.get(4, ())]
        if not counts:
            require(6 not in step and 8 not in step, "SQ-3", "a STEP without runs has input")
            return b""
        output = b""
        for run, x in zip(step[4], self._inputs(step, sum(counts)).split(counts)):
            require(max(run[2]) < len(self._sequences), "SQ-3", f"there is no sequence {max(run[2])}")
            past, *others = (self._sequences[number] for number in run[2])
            is_shared = all(len(each) == len(past) and _begins_with(each, past) for each in others)
            require(is_shared and not (others and self._rollback is not None), "SQ-3", "a run's sequences differ")
            require(len(past) + len(x) <= self._max_length, "SQ-3", f"a sequence exceeds {self._max_length} positions")
            x, states = self._layers.forward(x, past)
            for number in run[2]:
                self._sequences[number] = past + states
            output += x.numpy().astype("<f4").tobytes()
        return output
