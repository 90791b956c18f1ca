"""The planning simulator from end to end: small scenarios, figures that can be worked out by hand."""

from __future__ import annotations

import gc
import json
import os
import subprocess
import sys
from typing import Any

import pytest

from dsdplab.simulator.network import Conditions
from dsdplab.simulator.plan import ScenarioError, gallery, load, parse, run, text_of
from dsdplab.simulator.plan.driver import Drive
from dsdplab.simulator.plan.fleet import Fleet
from dsdplab.simulator.plan.measure import Meter
from dsdplab.simulator.plan.workload import Workload
from dsdplab.simulator.plan.world import PlanNode, PlanWorld
from dsdproto.effects import Compute, LinkDown, Received, TimerFired
from dsdproto.registry import Role
from dsdproto.roles.work import DraftDone
from reference_nodes.cli.main import main
from tests.lab.scenarios import small_scenario


def test_same_seed_gives_the_same_report_and_another_seed_another() -> None:
    first, again, other = (run(parse(small_scenario(duration=4.0)), seed=seed) for seed in (1, 1, 2))
    assert first.figures == again.figures and first.digest == again.digest
    assert first.digest != other.digest


@pytest.mark.slow
def test_digest_does_not_depend_on_the_process() -> None:
    # A different hash seed exposes any dependence on set iteration order.
    code = (
        "from dsdplab.simulator.plan import load, run;"
        "print(run(load('flaky-home', ['duration=14', 'fault.every=5', 'series=2'])).digest)"
    )
    outcomes = {
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": seed},
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for seed in ("1", "2")
    }
    assert len(outcomes) == 1


@pytest.mark.slow
def test_memory_does_not_grow_with_simulated_time() -> None:
    workload = {"kind": "poisson", "rate": 4.0, "prompt": 8, "output": 6}
    device = {"gpu": {"kind": "affine", "base": 0.005}, "cpu": {"kind": "affine", "base": 0.001}}
    scenario = parse(small_scenario(workload=workload, device=device, duration=400.0))
    meter = Meter(scenario.slo, series=1.0)
    fleet = Fleet(scenario, 1, meter)
    fleet.build()
    Drive(fleet, Workload(scenario, 1), meter)
    seen = []
    # Timers of ended sessions stay on the heap for a minute, so the time until then counts as warming up.
    for until in (90.0, 200.0):
        fleet.world.go(until)
        gc.collect()
        seen.append((meter.count.done, len(gc.get_objects())))
    (first, before), (last, after) = seen
    assert last - first > 360
    # Time windows and sketch bins are bounded. Any per-request leak would exceed this limit.
    assert after - before < 0.5 * (last - first)


def test_target_only_decoding_takes_one_pass_per_token() -> None:
    report = run(parse(small_scenario(window={"kind": "static", "size": 0})))
    assert report["speculation.tokens_per_round"] == 1.0
    # The 31 positions of the prompt before its last are a forward of their own; each block is half a round trip away.
    assert report["latency.tpot.mean"] == pytest.approx(0.03, rel=1e-6)
    assert report["latency.ttft.mean"] == pytest.approx(0.01 + 0.03 + 0.03, rel=1e-6)


@pytest.mark.slow  # By default test_plan_theory.py checks both figures, in two steps.
def test_static_window_has_the_rounds_of_the_closed_form() -> None:
    window = {"kind": "static", "size": 4}
    report = run(
        parse(small_scenario(window=window, duration=200.0, workload={"kind": "closed", "clients": 1, "output": 2000}))
    )
    expected = (1 - 0.8**5) / (1 - 0.8)
    assert report["speculation.tokens_per_round"] == pytest.approx(expected, rel=0.02)
    # ADVANCE there, four tokens drafted one after the other, PROPOSE back, one forward.
    round_time = 0.01 + 4 * 0.005 + 0.03
    assert report["latency.tpot.mean"] == pytest.approx(round_time / expected, rel=0.02)


@pytest.mark.slow
def test_requests_add_up_and_none_vanishes() -> None:
    rows = []
    workload = {"kind": "poisson", "rate": 3.0, "prompt": 32, "output": 50}
    report = run(parse(small_scenario(workload=workload)), on_row=rows.append)
    counts = report["requests"]
    assert counts["arrived"] == counts["done"] + counts["refused"] + counts["failed"] + counts["unfinished"]
    assert len(rows) == counts["arrived"] > 30
    assert {row.status for row in rows} == {"done", "unfinished"}
    assert [row.number for row in rows if row.status == "done"] != []
    assert all(row.tokens == 50 for row in rows if row.status == "done")


def test_policies_get_the_same_requests_and_acceptance_draws() -> None:
    rows: dict[int, list[Any]] = {}
    workload = {
        "kind": "poisson",
        "rate": 1.0,
        "prompt": {"kind": "lognormal", "median": 50, "sigma": 1.0},
        "output": {"kind": "lognormal", "median": 50, "sigma": 0.5},
    }
    for size in (1, 6):
        rows[size] = []
        table = small_scenario(workload=workload, window={"kind": "static", "size": size}, duration=8.0)
        run(parse(table), on_row=rows[size].append)
    seen = [sorted((row.number, row.arrived, row.prompt, row.output) for row in each) for each in rows.values()]
    assert seen[0] == seen[1] != []


@pytest.mark.slow
def test_adaptive_window_is_no_slower_than_the_target_alone() -> None:
    alone = run(parse(small_scenario(window={"kind": "static", "size": 0})))
    adaptive = run(parse(small_scenario()))
    assert adaptive["throughput.tokens_per_second"] > 1.5 * alone["throughput.tokens_per_second"]


@pytest.mark.usual("window0")
@pytest.mark.parametrize(
    "window",
    [
        {"kind": "threshold", "size": 2},
        {"kind": "optimum", "draft": 0.005, "fixed": 0.01},
        {"kind": "awc", "rtt": 0.01},
        {"kind": "static", "size": 4, "ahead": 8},
    ],
)
def test_every_kind_of_window_drafts_and_beats_the_target_alone(window: dict[str, Any]) -> None:
    alone = run(parse(small_scenario(window={"kind": "static", "size": 0}, duration=4.0)))
    report = run(parse(small_scenario(window=window, duration=8.0)))
    assert report["speculation.tokens_per_round"] > 1.2
    assert report["latency.tpot.mean"] < alone["latency.tpot.mean"]


@pytest.mark.usual("random-fair")
@pytest.mark.parametrize("batching", ["fifo", "length-aware", "fair"])
@pytest.mark.parametrize("routing", ["random", "shortest-queue", "goodput"])
def test_every_router_and_batcher_serves_all(routing: str, batching: str) -> None:
    table = small_scenario(
        duration=6.0, routing={"kind": routing, "view": "fleet"}, batching={"kind": batching}, drain=20.0
    )
    table["group"][0]["count"] = 2
    table["workload"] = {"kind": "poisson", "rate": 4.0, "prompt": 16, "output": 30}
    rows: list[Any] = []
    report = run(parse(table), on_row=rows.append)
    assert report["requests.done"] == report["requests.arrived"] > 10
    assert {row.leader for row in rows} == {"target-0", "target-1"}


@pytest.mark.slow
def test_refused_requests_are_counted_as_refused() -> None:
    workload = {"kind": "poisson", "rate": 10.0, "prompt": 8, "output": 200}
    report = run(parse(small_scenario(workload=workload, verifying={"max_sessions": 2, "leader_sessions": 2})))
    counts = report["requests"]
    assert counts["refused"] > 50
    assert counts["reasons"] == {"OVERLOADED": counts["refused"]}
    assert counts["arrived"] == counts["done"] + counts["refused"] + counts["unfinished"]


@pytest.mark.slow
def test_command_prints_a_report(capsys: pytest.CaptureFixture[str], tmp_path: Any) -> None:
    rows = tmp_path / "rows.csv"
    argv = ["sim", "run", "lan-laptops", "--duration", "12", "--set", "warmup=2", "--rows", str(rows)]
    assert main([*argv, "--json"]) == 0
    body = json.loads(capsys.readouterr().out)
    assert body["requests"]["arrived"] == len(rows.read_text().splitlines()) - 1
    assert main(argv) == 0
    assert body["digest"][:16] in capsys.readouterr().out


def test_command_rejects_invalid_input(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sim", "run", "lan-laptop"]) == 1
    assert "did you mean 'lan-laptops'" in capsys.readouterr().err
    assert main(["sim", "run", "lan-laptops", "--set", "workload.tink=1"]) == 1
    assert "workload.tink: no such key" in capsys.readouterr().err
    assert main(["sim", "run", "lan-laptops", "--chart"]) == 2
    assert main(["sim", "run"]) == 2


@pytest.mark.usual("edge-cloud")
@pytest.mark.parametrize("name", sorted(gallery()))
def test_gallery_runs(name: str) -> None:
    scenario = load(name, ["duration=1.5" if name == "thousand-drafters" else "duration=3", "warmup=0"])
    report = run(scenario)
    assert report["requests.arrived"] > 0
    assert report["throughput.tokens_per_second"] > 0
    assert scenario.about and scenario.name in text_of(report)


def test_scenario_without_clients_is_refused() -> None:
    table = small_scenario()
    table["group"][1]["roles"] = ["drafter"]
    with pytest.raises(ScenarioError, match="no group has the role 'client'"):
        parse(table)


# ---------------------------------------------------------------- the event loop's own time


@pytest.mark.slow
def test_messages_take_time_from_the_job_during_which_they_come_in() -> None:
    def itl(per_message: float, **window: Any) -> float:
        table = small_scenario(window=window, duration=8.0)
        table["device"]["gpu"]["per_message"] = per_message
        return run(parse(table))["latency.itl.mean"]

    # The drafter keeps sending while the target computes.
    free, charged = itl(0.0, kind="adaptive"), itl(0.002, kind="adaptive")
    assert charged > free + 0.001
    # A node that waits for its drafter has no job to slow down, but its replies are delayed.
    free, late = itl(0.0, kind="static", size=3), itl(0.002, kind="static", size=3)
    assert late == pytest.approx(free + 0.002, rel=0.02)


class RecordingMachine:
    """A state machine that records events and their times. A timer starts a one-second job."""

    def __init__(self) -> None:
        self.events: list[tuple[float, Any]] = []

    def start(self, now: float) -> list[Any]:
        return []

    def handle(self, event: Any, now: float) -> list[Any]:
        self.events.append((now, event))
        return [Compute((Role.DRAFTER, 1), None)] if type(event) is TimerFired else []


def recording_node() -> tuple[PlanWorld, PlanNode]:
    world = PlanWorld(1, Conditions())
    node = PlanNode(
        "n", RecordingMachine(), message=0.5, execute={Role.DRAFTER: lambda work: (DraftDone((), 1.0), 1.0)}
    )
    world.add(node)
    return world, node


def test_message_overhead_delays_jobs_and_is_reported() -> None:
    world, node = recording_node()
    for at, event in ((0.0, TimerFired("t")), (0.4, Received(1, 1, "a")), (1.2, Received(1, 1, "b"))):
        world.at(at, node.handle, event)
    world.go(10.0)
    (_, _), (first, _), (second, _), (end, done) = node.machine.events
    assert (first, second, end, done.result.seconds) == (0.4, 1.2, 2.0, 2.0)


def test_restart_clears_pending_overhead() -> None:
    world, node = recording_node()
    world.at(0.0, node.handle, TimerFired("t"))
    world.at(0.4, node.handle, Received(1, 1, "a"))
    world.at(0.5, node.die, 0)
    world.at(2.0, world.restart, "n", RecordingMachine())
    world.at(2.0, node.handle, TimerFired("t"))
    world.go(10.0)
    assert [at for at, _ in node.machine.events] == [2.0, 3.0]


def test_idle_node_handles_messages_serially_and_in_order() -> None:
    world, node = recording_node()
    first, second, down, late = Received(1, 1, "a"), Received(1, 1, "b"), LinkDown(1, "gone"), TimerFired("t")
    for at, event in ((0.0, first), (0.2, second), (0.3, down), (3.0, late)):
        world.at(at, node.handle, event)
    world.go(10.0)
    assert node.machine.events[:4] == [(0.5, first), (1.0, second), (1.0, down), (3.0, late)]


def test_crash_drops_queued_work() -> None:
    world, node = recording_node()
    world.at(0.0, node.handle, Received(1, 1, "a"))
    world.at(0.1, node.die, 0)
    world.go(10.0)
    assert node.machine.events == []
