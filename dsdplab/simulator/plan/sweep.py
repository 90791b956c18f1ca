"""Runs a scenario at every point of a grid and with several seeds; on all cores, and nothing twice.

::

    results = sweep("edge-cloud", [axis_of("link.rtt=0.01,0.03"), axis_of("window.size=1:8")], repeat=3, jobs=2)
    results.write(Path("out.json"))

Every point meets the same seeds, so the same requests and the same luck: differences between points are sharper than
the spread within one suggests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from dsdplab.simulator.plan.axes import Axis, grid
from dsdplab.simulator.plan.cache import Cache, key_of, source_digest
from dsdplab.simulator.plan.checks import is_live
from dsdplab.simulator.plan.loader import load
from dsdplab.simulator.plan.report import Report
from dsdplab.simulator.plan.results import Point, Results, Run, figure
from dsdplab.simulator.plan.run import run
from dsdplab.simulator.plan.scenario import Scenario
from dsdplab.simulator.plan.schema import ScenarioError
from dsdplab.simulator.pool import process_pool as side_by_side

Progress = Callable[[int, int, int], None]
"""``(runs done, runs in all, of the done ones out of the cache)``"""


@dataclass(frozen=True, slots=True)
class Task:
    """One run to do: ``number`` is its place among all."""

    number: int
    point: int
    scenario: Scenario
    seed: int
    key: str


def sweep(
    source: str | Path,
    axes: Sequence[Axis],
    settings: Iterable[str] = (),
    *,
    seed: int | None = None,
    repeat: int = 1,
    jobs: int = 1,
    cache: Cache | None = None,
    progress: Progress | None = None,
    shown: Sequence[str] = (),
) -> Results:
    """Run ``source`` (a file, or a name of the gallery) at every point of the grid.

    :param settings: ``key=value`` each, laid over the file at every point.
    :param seed: of the first repetition, then counted upwards; None: the scenario's.
    :param repeat: runs at each point.
    :param jobs: processes; 1 is this one.
    :param cache: what it has is not run again; None: run all.

    :param shown: figures, by their paths, that will be wanted: a name that no report has is refused after the first
        run and not after the last one.

    Runs with live devices are measured: each has this process to itself, and none is kept.

    All points are read and checked before the first run begins. Raises ScenarioError.
    """
    if repeat < 1 or jobs < 1:
        raise ScenarioError(
            "", f"{repeat} repetitions in {jobs} processes: at least one of each is needed", str(source)
        )
    settings = list(settings)
    cache = cache or Cache(None)
    points, tasks = [], []
    for at in grid(axes):
        scenario = load(source, [*settings, *(f"{key}={value}" for key, value in at.items())])
        first = scenario.seed if seed is None else seed
        for each in range(first, first + repeat):
            tasks.append(Task(len(tasks), len(points), replace(scenario, seed=each), each, key_of(scenario, each)))
        points.append(Point(at))
    outcomes: dict[int, Run] = {}
    cached = 0
    for task, outcome, fresh in _outcomes(tasks, cache, jobs):
        for path in () if outcomes else shown:
            figure(outcome["figures"], path)
        outcomes[task.number] = Run(task.seed, outcome["digest"], outcome["figures"])
        cached += not fresh
        if progress is not None:
            progress(len(outcomes), len(tasks), cached)
    for task in tasks:
        points[task.point].runs.append(outcomes[task.number])
    name = load(source, settings).name
    return Results(name, tuple(settings), tuple(axes), tuple(points), source_digest())


def _outcomes(tasks: list[Task], cache: Cache, jobs: int) -> Iterator[tuple[Task, dict[str, Any], bool]]:
    """(task, outcome, whether it was run now), in the order in which they are known."""
    to_run, live = [], []
    for task in tasks:
        if is_live(task.scenario):
            live.append(task)
            continue
        kept = cache.get(task.key)
        if kept is None:
            to_run.append(task)
        else:
            yield task, kept, False
    for task, outcome in _run_all(to_run, min(jobs, len(to_run))):
        # Kept at once: a sweep that is broken off goes on where it was.
        cache.put(task.key, outcome)
        yield task, outcome, True
    if live:
        from dsdplab.simulator.plan.live import LiveModels

        models = LiveModels()
        for task in live:
            yield task, _outcome(run(task.scenario, models=models)), True


def _run_all(tasks: list[Task], jobs: int) -> Iterator[tuple[Task, dict[str, Any]]]:
    if jobs <= 1:
        yield from map(_one, tasks)
        return
    with side_by_side(jobs) as pool:
        yield from pool.imap_unordered(_one, tasks)


def _one(task: Task) -> tuple[Task, dict[str, Any]]:
    return task, _outcome(run(task.scenario))


def _outcome(report: Report) -> dict[str, Any]:
    return {"digest": report.digest, "figures": report.figures}
