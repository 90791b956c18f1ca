"""A profile as a function: seconds of any step, between the cells that were measured.

Linear in rows, then in sessions, then in the length of the context; beyond the largest cell the last slope goes on,
below the smallest nothing gets cheaper. More rows never take less time: where noise says otherwise, neighbours are
pooled (isotonic regression), which also halves the noise.
"""

from __future__ import annotations

import statistics
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TypeVar

from dsdplab.profile.document import Prefill, Profile, Step

Point = tuple[float, float]
Cell = TypeVar("Cell", Step, Prefill)
ENOUGH = 5
"""Samples of a cell from which on its deciles count."""


class Table:
    """Step times of one profile.

    :param scale: of all times.
    :param spread: draw from the measured deciles; otherwise every step takes its median.
    """

    def __init__(self, profile: Profile, scale: float = 1.0, spread: bool = True) -> None:
        self.profile = profile
        self.message = profile.own("message")
        """seconds that a message takes from the step during which it comes in"""
        self._overhead, self._session = profile.own("overhead"), profile.own("session")
        self._scale = scale
        self._alone = _Times(profile.role, profile.steps, profile.prefill)
        self._deciles = _deciles(profile) if spread else None
        self.slowdown = _slowdown(profile.steps, profile.beside_steps)
        """how many times as long a typical step takes while the other model computes beside it; 1: not measured"""
        self._beside = None
        if profile.beside_steps:
            reading = profile.beside_prefill or [_slower(part, self.slowdown) for part in profile.prefill]
            self._beside = _Times(profile.role, profile.beside_steps, reading)

    def seconds(
        self,
        rows: int,
        sessions: int,
        context_tokens: int,
        prefill_positions: int,
        luck: Callable[[], float],
        beyond: int = 0,
    ) -> float:
        """Seconds of one forward with nothing beside it.

        :param rows: verifier: for each session 1 and its draft nodes; drafter: nodes expanded; 0: a prefill alone.
        :param context_tokens: lengths of the prefixes of all sessions, added up.
        :param prefill_positions: of prompts, computed in the same job.
        :param luck: gives uniform numbers.
        :param beyond: of ``rows``, missing positions of prefixes: no logits are wanted there, as in a prompt.
        """
        what = rows, sessions, context_tokens, prefill_positions, beyond
        took = self._alone.seconds(*what)
        if self._deciles is not None:
            # Quantiles lie on a straight line from the median through the decile on their side.
            off = luck() - 0.5
            decile = self._deciles[off > 0.0].seconds(*what)
            took = max(took + (decile - took) * abs(off) / 0.4, 0.0)
        return took * self._scale

    def between(self, sessions: int) -> float:
        """Seconds of the node around a step of so many sessions; not part of what the step reports."""
        return self._overhead + self._session * sessions

    def slowdown_of(
        self, rows: int, sessions: int, context_tokens: int, prefill_positions: int = 0, beyond: int = 0
    ) -> float:
        """How many times as long such a step takes while the other model computes on the same machine, at least 1. For
        arguments see :meth:`seconds`.

        Few rows wait for memory, which two models share, and many for the processor, which each has to itself.
        """
        if self._beside is None or not (sessions or prefill_positions):
            return self.slowdown
        what = rows, sessions, context_tokens, prefill_positions, beyond
        alone = self._alone.seconds(*what)
        return max(self._beside.seconds(*what) / alone, 1.0) if alone else self.slowdown


class _Times:
    """Medians of steps of any kind, as they were measured in one situation."""

    def __init__(self, role: str, steps: Sequence[Step], prefills: Sequence[Prefill]) -> None:
        self._drafts, self._surface, self._prefill = role == "drafter", _Surface(steps), _Prefills(prefills)

    def seconds(self, rows: int, sessions: int, context_tokens: int, prefill_positions: int, beyond: int) -> float:
        took = self._surface.seconds(rows, sessions, context_tokens / sessions) if sessions else 0.0
        if beyond:
            scored = self._surface.seconds(rows - beyond, sessions, context_tokens / sessions)
            took = min(took, scored + self._prefill.seconds(beyond, 0.0))
        if prefill_positions:
            prefill = self._prefill.seconds(prefill_positions, 0.0 if sessions else context_tokens - prefill_positions)
            # A drafter's prompt is part of the forward that expands its end, a verifier's a forward of its own.
            shared = self._surface.seconds(1, 1, prefill_positions) if self._drafts else 0.0
            took += max(prefill - shared, 0.0)
        return took


def _slower(part: Prefill, times: float) -> Prefill:
    return replace(part, seconds=tuple([times * seconds for seconds in part.seconds]))


class _Surface:
    """Medians by sessions and context, each a curve over rows."""

    def __init__(self, steps: Sequence[Step]) -> None:
        cells: dict[int, dict[int, list[Point]]] = defaultdict(lambda: defaultdict(list))
        for step in sorted(steps, key=lambda step: step.rows):
            cells[step.sessions][step.context].append((step.rows, step.seconds[1]))
        self._curves = {
            sessions: {context: rising(points) for context, points in sorted(by_context.items())}
            for sessions, by_context in sorted(cells.items())
        }

    def seconds(self, rows: float, sessions: float, context: float) -> float:
        points = []
        for count, by_context in self._curves.items():
            along = [(length, at(curve, rows)) for length, curve in by_context.items()]
            points.append((float(count), at(along, context, grow=True)))
        return at(points, sessions, grow=True)


class _Prefills:
    """Seconds by positions and context. Without a measurement a prompt costs nothing."""

    def __init__(self, parts: Sequence[Prefill]) -> None:
        by_context: dict[int, list[Point]] = defaultdict(list)
        for part in sorted(parts, key=lambda part: part.positions):
            by_context[part.context].append((part.positions, part.seconds[1]))
        # Nothing takes no time: with one measured length, others are in proportion.
        self._curves = {context: [(0.0, 0.0), *rising(points)] for context, points in sorted(by_context.items())}

    def seconds(self, positions: float, context: float) -> float:
        if not self._curves:
            return 0.0
        return at([(length, at(curve, positions)) for length, curve in self._curves.items()], context, grow=True)


def at(points: Sequence[tuple[float, float]], x: float, grow: bool = False) -> float:
    """Linear interpolation; below the first point its value, beyond the last the last slope, never a falling one.

    :param points: by ascending x, at least one.
    :param grow: beyond the last point only a slope over the whole range is trusted: neighbouring cells are noisy.
    """
    if len(points) == 1 or x <= points[0][0]:
        return points[0][1]
    place = bisect_right([point[0] for point in points], x)
    if place == len(points):
        (x0, y0), (x1, y1) = points[0 if grow else -2], points[-1]
        return y1 + max((y1 - y0) / (x1 - x0), 0.0) * (x - x1)
    (x0, y0), (x1, y1) = points[place - 1], points[place]
    return y0 + (y1 - y0) * (x - x0) / (x1 - x0)


def rising(points: Sequence[Point]) -> list[Point]:
    """The closest values that never fall (pool adjacent violators): same x, at least one point."""
    pools: list[tuple[float, int]] = []
    for _, value in points:
        pools.append((value, 1))
        while len(pools) > 1 and pools[-2][0] > pools[-1][0]:
            (a, n), (b, m) = pools[-2:]
            pools[-2:] = [((a * n + b * m) / (n + m), n + m)]
    values = [value for value, count in pools for _ in range(count)]
    return [(x, value) for (x, _), value in zip(points, values)]


def _deciles(profile: Profile) -> tuple[_Times, _Times] | None:
    """q10 and q90 of each cell; None: no cell has any. Many rows vary far more than few, so none stands for all."""

    def decile(cells: Sequence[Cell], which: int) -> list[Cell]:
        return [replace(cell, seconds=(cell.seconds[which if cell.n >= ENOUGH else 1],) * 3) for cell in cells]

    low, high = ((decile(profile.steps, which), decile(profile.prefill, which)) for which in (0, 2))
    return None if low == high else (_Times(profile.role, *low), _Times(profile.role, *high))


def _slowdown(alone: Sequence[Step], beside: Sequence[Step]) -> float:
    known = {(step.rows, step.sessions, step.context): step.seconds[1] for step in alone}
    ratios = [
        step.seconds[1] / known[cell]
        for step in beside
        if known.get(cell := (step.rows, step.sessions, step.context), 0.0) > 0.0
    ]
    return max(statistics.median(ratios), 1.0) if ratios else 1.0
