"""How fast the planning simulator is: protocol messages per second of processor time, on one core, without the codec.

Each scenario is run as often as asked, in turn, so that what else the machine does meets all of them alike; processor
time leaves out what others use. Messages between roles of one node (a leader and its own verifier) do not count,
although they are as much work.

Beside that, what a request takes in the set-up of the DSD paper (20 targets, 600 drafters, 10 ms), run in rounds.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from dsdplab.bench.spread import spread, spread_text
from dsdplab.simulator.plan.loader import load
from dsdplab.simulator.plan.paper.inputs import DRAFTERS, RTTS
from dsdplab.simulator.plan.paper.setting import FULL, Cell, scenario_of
from dsdplab.simulator.plan.report import Report
from dsdplab.simulator.plan.run import run
from dsdplab.simulator.plan.scenario import Scenario
from dsdpmodels.files.gguf_files import Progress
from dsdpmodels.files.models_store import quiet


def bench_simulator(
    names: Sequence[str], settings: Sequence[str], repeat: int, progress: Progress = quiet
) -> dict[str, Any]:
    """Run scenarios of the gallery, or files. Raises ScenarioError.

    :param settings: ``key=value`` over every one of them, as for ``dsdp sim run``.
    :param repeat: runs of each.
    """
    scenarios = {name: load(name, settings) for name in names}
    runs: dict[str, list[Report]] = {name: [] for name in scenarios}
    for number in range(repeat):
        for name, scenario in scenarios.items():
            progress(name, number, repeat)
            runs[name].append(run(scenario, paired=False))
    return {"repeat": repeat, "scenarios": {name: _figures(scenarios[name], runs[name]) for name in scenarios}}


SHORT = 8.0
"""Simulated seconds in which the paper's devices ask. Everything that began is brought to its end."""
PAPERS = ("ours", "static4", "alone")


def bench_paper(repeat: int, progress: Progress = quiet) -> dict[str, Any]:
    """Milliseconds of processor time for a request in the DSD paper's set-up, by policy and for our default."""
    scenarios = {}
    for policy in PAPERS:
        cell = scenario_of(Cell(DRAFTERS[0], RTTS[0], policy), FULL, 1)
        scenarios[policy] = replace(cell, duration=SHORT, drain=10 * SHORT, warmup=0.0, detail="rounds")
    runs: dict[str, list[Report]] = {policy: [] for policy in scenarios}
    for number in range(repeat):
        for policy, scenario in scenarios.items():
            progress(f"paper, {policy}", number, repeat)
            runs[policy].append(run(scenario))
    took = {
        policy: spread([1e3 * report.cpu / report["requests.done"] for report in reports], 2)
        for policy, reports in runs.items()
    }
    return {
        "ms_per_request": took["ours"]["median"],
        "paper": {
            "targets": FULL.targets,
            "drafters": DRAFTERS[0],
            "detail": runs["ours"][0]["detail.kind"],
            "requests": {policy: reports[0]["requests.done"] for policy, reports in runs.items()},
            "ms_per_request": took,
        },
    }


def _figures(scenario: Scenario, runs: list[Report]) -> dict[str, Any]:
    network = runs[0].figures["network"]
    messages, events = network["all_messages"], network["events"]
    return {
        "digest": runs[0].digest,
        "simulated_seconds": scenario.duration,
        "messages": messages,
        "events": events,
        "messages_per_second": spread([messages / report.cpu for report in runs], 0),
        "events_per_second": spread([events / report.cpu for report in runs], 0),
        "cpu_seconds": spread([report.cpu for report in runs], 2),
        "wall_seconds": spread([report.wall for report in runs], 2),
    }


def simulator_text(report: dict[str, Any]) -> str:
    """For people."""
    lines = [f"per second of CPU time, median and quartiles of {report['repeat']} interleaved runs"]
    for name, found in report["scenarios"].items():
        lines.append(
            f"{name}: {spread_text(found['messages_per_second'])} messages/s, "
            f"{spread_text(found['events_per_second'])} events/s; {found['messages']} messages, "
            f"{found['simulated_seconds']:g} s simulated in {spread_text(found['wall_seconds'], ' s')}"
        )
    if "paper" in report:
        found = report["paper"]
        lines.append(
            f"the DSD paper's {found['targets']} targets and {found['drafters']} drafters, in {found['detail']}: "
            f"{spread_text(found['ms_per_request']['ours'], ' ms')} for a request"
        )
    return "\n".join(lines)
