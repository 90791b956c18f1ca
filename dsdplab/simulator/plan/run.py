"""Runs a scenario: ``run(load("lan-laptops"))["throughput.tokens_per_second"]``."""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from dsdplab.simulator.plan._join_metrics import Newcomers, capacity_of
from dsdplab.simulator.plan.checks import check
from dsdplab.simulator.plan.costs import costs_of
from dsdplab.simulator.plan.driver import Drive, row_of
from dsdplab.simulator.plan.faults import Faults
from dsdplab.simulator.plan.fleet import Fleet, Followed
from dsdplab.simulator.plan.measure import Meter
from dsdplab.simulator.plan.membership import Membership
from dsdplab.simulator.plan.report import Report, cost_of, figures_of, ratio, speedup_of
from dsdplab.simulator.plan.rounds import Cluster, Interferes, why_not
from dsdplab.simulator.plan.rounds._clients import Clients
from dsdplab.simulator.plan.row import Row
from dsdplab.simulator.plan.sampler import Sampler
from dsdplab.simulator.plan.scenario import Scenario, Static, slots_of
from dsdplab.simulator.plan.workload import Workload
from dsdplab.simulator.plan.world import PlanWorld

if TYPE_CHECKING:
    from dsdplab.simulator.plan.live import LiveModels

Progress = Callable[[float, float], None]
"""``(seconds simulated, seconds in all)``, now and then"""


def run(
    scenario: Scenario,
    *,
    seed: int | None = None,
    on_row: Callable[[Row], None] | None = None,
    progress: Progress | None = None,
    paired: bool = True,
    models: LiveModels | None = None,
) -> Report:
    """Simulate a scenario from its beginning to its end. The same scenario and seed give the same report.

    :param seed: in place of the scenario's.
    :param on_row: given each request as it ends, and what is unfinished at the end.
    :param paired: a scenario with faults is run without them as well, and the report says what they cost.
    :param models: where live devices find what was loaded before; None: they load their models for this run. A run
        with live devices is measured, so no other is quite like it.

    Raises ScenarioError.
    """
    scenario = scenario if seed is None else replace(scenario, seed=seed)
    check(scenario)
    began, spent = time.perf_counter(), time.process_time()
    figures = simulate(scenario, on_row, progress, models)
    if scenario.fault and paired:
        without = simulate(replace(scenario, fault=(), detail="messages"), None, progress, models)
        figures["faults"]["without"] = without
        figures["faults"]["cost"] = cost_of(figures, without)
    if scenario.alone and paired:
        drafting = replace(scenario.drafting, drafters=0)
        alone = simulate(replace(scenario, window=Static(size=0), drafting=drafting), None, progress, models)
        figures["speedup"] = speedup_of(figures, alone) | {"alone": alone}
    wall, cpu = time.perf_counter() - began, time.process_time() - spent
    return Report(scenario, scenario.seed, figures, wall, cpu)


def simulate(
    scenario: Scenario,
    on_row: Callable[[Row], None] | None = None,
    progress: Progress | None = None,
    models: LiveModels | None = None,
) -> dict[str, Any]:
    """One run of a checked scenario; returns its figures."""
    if scenario.detail == "messages":
        return _by_messages(scenario, on_row, progress, models)
    why = why_not(scenario)
    if why is None:
        rows: list[Row] = []
        try:
            figures = _in_rounds(scenario, None if on_row is None else rows.append, progress)
        except Interferes as found:
            why = str(found)
        else:
            for row in rows:
                assert on_row is not None
                on_row(row)
            return figures | {"detail": {"kind": "rounds", "why": None}}
    return _by_messages(scenario, on_row, progress, models) | {"detail": {"kind": "messages", "why": why}}


def _in_rounds(scenario: Scenario, on_row: Callable[[Row], None] | None, progress: Progress | None) -> dict[str, Any]:
    """Raises Interferes where something has to be told in messages."""
    meter = Meter(scenario.slo, scenario.series, on_row)
    cluster = Cluster(scenario, meter)
    cluster.clients.begin()
    return _go(scenario, meter, cluster.world, cluster.clients, on_row, progress)


def _by_messages(
    scenario: Scenario,
    on_row: Callable[[Row], None] | None,
    progress: Progress | None,
    models: LiveModels | None,
) -> dict[str, Any]:
    meter = Meter(scenario.slo, scenario.series, on_row)
    fleet = Fleet(scenario, scenario.seed, meter, models=models)
    fleet.build()
    drive = Drive(fleet, Workload(scenario, scenario.seed, fleet.recorded, fleet.contracts.lengths), meter)
    faults = Faults(fleet, drive)
    faults.plan()
    Membership(fleet, drive).plan()
    newcomers = Newcomers(fleet)
    newcomers.begin()
    figures = _go(scenario, meter, fleet.world, drive, on_row, progress, fleet.followed)
    if newcomers.names:
        figures["joining"] = newcomers.figures()
    if scenario.fault:
        figures["faults"] = {"strikes": dict(sorted(faults.strikes.items()))}
    return figures


def _go(
    scenario: Scenario,
    meter: Meter,
    world: PlanWorld,
    drive: Drive | Clients,
    on_row: Callable[[Row], None] | None,
    progress: Progress | None,
    followed: Callable[[], Followed] = lambda: (0, 0, 0.0),
) -> dict[str, Any]:
    """Let the scenario's time pass, and say what came of it."""
    horizon = scenario.duration + scenario.drain
    sampler = None
    if meter.series is not None:
        sampler = Sampler(meter.series, meter, world, horizon, lambda: followed()[0])
    if scenario.warmup:
        world.at(scenario.warmup, _begin_counting, meter, world, followed, sampler)
    if sampler is not None:
        sampler.begin()
    with seldom_collected():
        world.go(horizon, None if progress is None else lambda now: progress(now, horizon))
        world.settle(world.now if world.stopped else horizon)
    if sampler is not None:
        sampler.take()
    # Throughput is not divided by time in which there was nothing left to do.
    end = scenario.duration
    if drive.idle and meter.last_end > meter.window.began:
        end = min(end, meter.last_end)
    if on_row is not None:
        for ask in drive.live.values():
            on_row(row_of(ask, "unfinished", "", horizon, None))
    network = {
        "messages": world.traffic.messages,
        "bytes": world.traffic.bytes,
        "all_messages": world.all_messages,
        "events": world.events,
    }
    figures = figures_of(meter, end, slots_of(scenario), network)
    changeovers, texts, seconds = (now - before for now, before in zip(followed(), meter.window.followed))
    figures["verifiers"] |= {"changeovers": changeovers, "seconds_to_follow": ratio(seconds, texts)}
    capacity = capacity_of(scenario, meter.window.verified)
    figures["verifiers"]["load"] = ratio(meter.window.asked / max(end - meter.window.began, 1e-9), capacity)
    costs = costs_of(scenario, meter.window, end)
    if costs is not None:
        figures["costs"] = costs
    return figures


@contextmanager
def seldom_collected() -> Iterator[None]:
    """Sparing the garbage collector what lives as long as the run saves a tenth of the time or more."""
    if not hasattr(gc, "freeze"):  # PyPy's collector needs no such help
        yield
        return
    before = gc.get_threshold()
    # Any earlier freeze has hidden the `gc` module. `gc.get_freeze_count` would walk all frozen objects.
    spared = not any(each is gc for each in gc.get_objects())
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 0, 4)  # ended sessions are cycles that have aged: older generations need their turn too
    try:
        yield
    finally:
        gc.set_threshold(*before)
        if not spared:  # what the program itself spares stays so
            gc.unfreeze()


def _begin_counting(meter: Meter, world: PlanWorld, followed: Callable[[], Followed], sampler: Sampler | None) -> None:
    """The warm-up is over."""
    world.settle(world.now)
    if sampler is not None:
        sampler.take()
    meter.begin(world.now)
    meter.window.followed = followed()
    world.begin_counting()
