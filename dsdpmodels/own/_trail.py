"""Recurrent layers behind the interface of rows: any slot may be a parent, as it may with keys and values.

If every position is one and the same step, a recurrent state is a function of a row's path. So nothing here is rolled
back. What is kept only saves time, and any of it may be lost:

- a *mark* has the states of all recurrent layers behind one slot. It is large, so there are few.
- the *tape* has what the steps of the latest rows took in. It leads on from a mark without a matrix product.

Where the tape has a gap, rows are computed again from what entered the model there. This module keeps the books for
any engine: it knows no session, no tensor and no kind of layer.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol, runtime_checkable

import numpy as np

START = -1
"""In the place of a slot: before the first position."""
STAYING, FOLLOWING, PASSED, SPACED = "staying", "following", "passed", "spaced"
MARKS = {STAYING: 2, FOLLOWING: 2, PASSED: 1, SPACED: 2}
"""Of each kind, for each session. Nobody tells when a text is over, so some are left for those that are."""
TAPE = 64
"""Rows on the tape, for each session: the largest tree of a request."""
GRID = 64
"""Positions between two marks near the end of a text. Further back they thin out."""
PIECE = 32
"""Rows that are computed again at once."""

Compute = Callable[["Route", np.ndarray, np.ndarray, np.ndarray, np.ndarray], np.ndarray]
"""One forward along a route: what enters, positions, slots, paths."""


class Advice(NamedTuple):
    """What a forward's caller knows of the texts, [rows] each. It decides where marks lie, and changes no result."""

    committed: np.ndarray
    """length of the committed text that the row belongs to, or hangs below"""
    parts: np.ndarray
    """whether other texts are likely to part from this one at the row's position"""

    @staticmethod
    def behind(rows: np.ndarray, advice: Advice | None) -> np.ndarray:
        """Rows for a pipeline stage, with the advice in two more columns: float32 [rows, width + 2]."""
        return np.column_stack([rows, *(advice or np.zeros((2, len(rows))))]).astype(np.float32)

    @classmethod
    def told(cls, columns: np.ndarray, slots: int) -> Advice:
        """From those two columns, whatever another machine has written there."""
        return cls(np.nan_to_num(columns[:, 0]).clip(0, slots).astype(np.int64), columns[:, 1] == 1)


@dataclass(slots=True)
class Mark:
    """The recurrent states behind the first `length` positions of a path, by layer."""

    length: int
    made: int = 0
    """its number among all marks that were made on the grid"""
    states: dict[Hashable, Any] = field(default_factory=dict)


class Step(NamedTuple):
    """One position of a recurrent layer, from the state behind `parent` to that behind `slot`."""

    slot: int
    parent: int
    row: int | None
    """of this forward; None: an earlier row, of which only the state is needed"""
    taken: dict[Hashable, Any]
    """its place on the tape, by layer"""


@dataclass(slots=True)
class Route:
    """What each recurrent layer does in one forward."""

    steps: list[Step] = field(default_factory=list)
    """parents first"""
    starts: dict[int, Mark] = field(default_factory=dict)
    """by slot: the parents that are no steps, but for `START`"""
    marks: dict[int, Mark] = field(default_factory=dict)
    """by slot: those to be filled"""

    def scan(
        self, layer: Hashable, step: Callable[[Any, Any], tuple[Any, Any]], empty: Any, inputs: Callable[[int], Any]
    ) -> Iterator[tuple[int, Any]]:
        """Each row with its output, by `state, output = step(state, inputs(row))` along the route.

        `empty` is the state before the first position. States and inputs are kept, so a step changes neither.
        """
        states = {START: empty} | {slot: mark.states[layer] for slot, mark in self.starts.items()}
        last_child = {each.parent: each.slot for each in self.steps}
        for slot, parent, row, taken in self.steps:
            if row is not None:
                taken[layer] = inputs(row)
            # A state is missing only where a head builds on slots that it has overwritten. No row is right then.
            before = states.pop(parent, empty) if last_child[parent] == slot else states.get(parent, empty)
            state, output = step(before, taken[layer])
            if slot in last_child:
                states[slot] = state
            if slot in self.marks:
                self.marks[slot].states[layer] = state
            if row is not None:
                yield row, output


class Trail:
    """Which slots have a mark, and which are on the tape.

    Each kind of mark has its own limit, so that a long prompt takes nobody's place:

    - *staying* where texts part: behind a shared system prompt, and shortly before the end of a prompt;
    - *following* the committed end of a text;
    - *passed*: where that one was before, for a small step back;
    - *spaced* along a grid, which bounds the way back to any other position.
    """

    def __init__(self, sessions: int) -> None:
        """With room for so many sessions: :func:`session_bytes` each."""
        self.sessions = sessions
        self.advice: Advice | None = None
        """for the next forward; None: all its rows are drafts"""
        self.tape: dict[int, dict[Hashable, Any]] = {}
        """by slot and layer, the oldest first"""
        self.replayed = self.recomputed = 0
        """steps that came from the tape, and rows that were computed again for a gap in it"""
        self._kinds: dict[str, dict[int, Mark]] = {kind: {} for kind in MARKS}  # the least recently used first
        self._entered: dict[int, np.ndarray] = {}
        self._made = 0

    @property
    def marks(self) -> dict[int, Mark]:
        """All of them, by slot."""
        return {slot: mark for kept in self._kinds.values() for slot, mark in kept.items()}

    def reach(self, path: np.ndarray) -> int:
        """How many leading positions of a path, int32 [length] slots, need not be computed again to go on from it."""
        length = _nearest(self.marks, path)
        for slot in path[length : length + TAPE].tolist():  # a longer replay would hold up a forward too
            if slot not in self.tape:
                break
            length += 1
        return length

    def forward(
        self, compute: Compute, given: np.ndarray, positions: np.ndarray, slots: np.ndarray, paths: np.ndarray
    ) -> np.ndarray:
        """`compute` of these rows, after whatever it takes to know the states before them.

        `given` is what enters the model, a token or a row for each; the others are those of `ComputesRows.forward`.
        """
        advice, self.advice = self.advice, None
        own = slots.tolist()
        self._forget(own)  # they held positions of other texts
        self._entered |= {slot: entered.copy() for slot, entered in zip(own, given)}
        lines = [path[: position + 1] for path, position in zip(paths, positions)]
        follow, stay = ({}, {}) if advice is None else _wanted(lines, advice)
        grid = {slot: line for slot, line in zip(own, lines) if len(line) % GRID == 0}
        wanted = follow | stay | grid
        before = _by_end([line[:-1] for line in lines]) | wanted
        earlier = sorted((path for slot, path in before.items() if slot not in own), key=len)
        known = self.marks
        for path in earlier:
            self._catch_up(compute, path, known)
        route = self._route(lines, earlier, known)
        route.marks = {slot: Mark(len(path)) for slot, path in wanted.items() if slot not in route.starts}
        self._keep(route.starts | route.marks, {STAYING: stay, FOLLOWING: follow, SPACED: grid})
        del known  # or the marks that were given up would take memory beside the new ones
        try:
            return self._run(compute, route, given, positions, slots, paths)
        finally:
            for slot in list(self.tape)[: max(0, len(self.tape) - TAPE * self.sessions)]:
                del self.tape[slot]

    def _catch_up(self, compute: Compute, path: np.ndarray, known: dict[int, Mark]) -> None:
        """Where the tape does not lead to the end of `path`, compute its rows again, and add a mark there to `known`.
        Their keys and values get the bits that they had.
        """
        gaps = (at for at in range(_nearest(known, path), len(path)) if path[at] not in self.tape)
        first = next(gaps, len(path))
        for start in range(first, len(path), PIECE):
            end = min(start + PIECE, len(path))
            slots, positions = path[start:end], np.arange(start, end, dtype=np.int32)
            route = self._route([path[: at + 1] for at in positions], [path[:start]] if start else [], known)
            route.marks = {int(slots[-1]): Mark(end)}
            given = np.stack([self._entered[slot] for slot in slots.tolist()])
            self._run(compute, route, given, positions, slots, np.tile(path[:end], (len(slots), 1)))
            self.recomputed += len(slots)
            if start > first:
                del known[int(path[start - 1])]
            known |= route.marks
            for slot in slots.tolist() if end < len(path) else ():
                self.tape.pop(slot, None)

    def _route(self, lines: Sequence[np.ndarray], earlier: Sequence[np.ndarray], known: dict[int, Mark]) -> Route:
        """From the nearest marks along the tape to the ends of `earlier`; then the rows, whose paths are `lines`."""
        route, replays = Route(), dict[int, Step]()
        for path in earlier:
            length = _nearest(known, path)
            if length:
                route.starts[int(path[length - 1])] = known[int(path[length - 1])]
            for at, slot in enumerate(path[length:].tolist(), length):
                replays.setdefault(slot, Step(slot, int(path[at - 1]) if at else START, None, self.tape[slot]))
        self.replayed += len(replays)
        route.steps += replays.values()
        for row, line in sorted(enumerate(lines), key=lambda each: len(each[1])):
            route.steps.append(Step(int(line[-1]), int(line[-2]) if len(line) > 1 else START, row, {}))
        return route

    def _run(self, compute: Compute, route: Route, *rows: np.ndarray) -> np.ndarray:
        try:
            found = compute(route, *rows)
        except BaseException:
            self._forget([*route.marks])  # some layers have not filled them
            raise
        self.tape |= {step.slot: step.taken for step in route.steps if step.row is not None}
        return found

    def _keep(self, marks: dict[int, Mark], wanted: dict[str, dict[int, np.ndarray]]) -> None:
        """Give each of a forward's marks the first kind that it has or is wanted for, and keep within the limits."""
        kinds = self._kinds
        for slot, mark in marks.items():
            if slot in wanted[SPACED]:
                mark.made = self._made = self._made + 1
            found = [kind for kind in MARKS if kinds[kind].pop(slot, None) or slot in wanted.get(kind, ())]
            if found:
                kinds[found[0]][slot] = mark
        for path in wanted[STAYING].values():
            # Evict a chat's earlier turns before other chats. Its system prompt and its latest turn keep their rank.
            turns = sorted(_on(kinds[STAYING], path), key=lambda slot: kinds[STAYING][slot].length)[1:-2]
            kinds[STAYING] = {slot: kinds[STAYING][slot] for slot in turns} | kinds[STAYING]
        for path in wanted[FOLLOWING].values():
            if left := _on(kinds[FOLLOWING], path[:-1]):
                for slot in _on(kinds[PASSED], path):
                    if (mark := kinds[PASSED].pop(slot)).length % GRID == 0:
                        kinds[SPACED][slot] = mark
                kinds[PASSED] |= {slot: kinds[FOLLOWING].pop(slot) for slot in left}
        kinds[SPACED] = dict(sorted(kinds[SPACED].items(), key=lambda each: -self._due(each[1])))
        for kind, count in MARKS.items():
            for slot in list(kinds[kind])[: -count * self.sessions]:
                del kinds[kind][slot]

    def _due(self, mark: Mark) -> float:
        """Like the strokes of a ruler: mark number k of a text lasts as long as the largest power of two in k says."""
        number = mark.length // GRID
        return (self._made - mark.made) / (number & -number)

    def _forget(self, slots: Sequence[int]) -> None:
        for slot in slots:
            self.tape.pop(slot, None)
            for kept in self._kinds.values():
                kept.pop(slot, None)


@runtime_checkable
class Recurs(Protocol):
    """A model that may have recurrent layers."""

    trail: Trail | None


def session_bytes(mark: int, step: int) -> int:
    """What a trail holds at most for each session, where a mark and a row of the tape take so many bytes."""
    return sum(MARKS.values()) * mark + TAPE * step


def _wanted(lines: Sequence[np.ndarray], advice: Advice) -> tuple[dict[int, np.ndarray], dict[int, np.ndarray]]:
    """The paths at whose ends marks are to follow, and to stay."""
    committed = _by_end([line[:length] for line, length in zip(lines, advice.committed)])
    passed = _by_end([line[:-1] for line, length in zip(lines, advice.committed) if len(line) <= length])
    follow = {slot: path for slot, path in committed.items() if slot not in passed}
    return follow, _by_end([line[:-1] for line, parts in zip(lines, advice.parts) if parts])


def _by_end(paths: Sequence[np.ndarray]) -> dict[int, np.ndarray]:
    return {int(path[-1]): path for path in paths if len(path)}


def _on(marks: dict[int, Mark], path: np.ndarray) -> list[int]:
    """The slots of those marks that lie on a path."""
    return [slot for slot, mark in marks.items() if mark.length <= len(path) and path[mark.length - 1] == slot]


def _nearest(marks: dict[int, Mark], path: np.ndarray) -> int:
    """The length of a path up to its last mark."""
    return max((marks[slot].length for slot in _on(marks, path)), default=0)
