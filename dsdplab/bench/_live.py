"""``dsdp bench speed --live`` and ``--cluster``: wall-clock speed of real nodes, with and without drafts.

All setups run each prompt in turn, in rotating order and without a prefix cache. Ratios are computed per prompt,
and reported as their geometric mean.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from math import inf, log, sqrt
from pathlib import Path
from typing import Any

import psutil
import trio

from dsdplab.bench._machine_load import sample_load
from dsdplab.bench._up_cluster import DSDP, cores, open_up_cluster
from dsdplab.profile.measure import machine
from dsdproto._scheduler.tuning import IDLE_DELAY_S
from dsdproto.roles.client import NOBODY as NO_PREFIX_SHARING
from dsdproto.wire.messages import Contract
from reference_nodes.about import agent
from reference_nodes.cli.leader import Leader, leader_status
from reference_nodes.cli.output import table
from reference_nodes.display.overview import Overview
from reference_nodes.display.progress import Progress, say
from reference_nodes.errors import UsageError
from reference_nodes.local.terminal_output import plain
from reference_nodes.node import Node
from reference_nodes.text.response.generation import generate
from reference_nodes.text.response.session_stats import Generation, drafter_list

SETTLE_S = 60.0
"""Seconds to wait after joining: both machines benchmark themselves twice, and the second loads the target."""
CLUSTER_LIMIT_S = 180.0
"""Seconds after which ``--cluster`` starts no further prompt."""
IDLE_TIMEOUT_S = 5.0


@dataclass(slots=True)
class Setup:
    """One configuration under test, and its responses so far."""

    name: str
    client: Node
    leader: bytes | None
    drafters: int = 8
    answers: list[Generation] = field(default_factory=list)


async def bench_live(model: str, requests: Sequence[Contract], folder: Path, against: str | None) -> dict[str, Any]:
    """Measure ``dsdp up`` from a cold start on all cores, on half of them, and as two machines with a half each.

    :param against: the ``dsdp`` program of another version, measured in the same run.
    """
    cpus, rows = cores(), list[dict[str, Any]]()
    half = len(cpus) // 2
    programs: dict[str, Sequence[str]] = {"": DSDP, **({", other version": [against]} if against else {})}
    for first, second in [(cpus, []), (cpus[:half], cpus[half : 2 * half])][: 1 + bool(half)]:
        layouts = {"one machine": [first], **({"two machines": [first, second]} if second else {})}
        # Name, the CPUs of each machine, options and program. The first is the baseline without drafts.
        plans = [("target alone", [first], ["--roles", "leader,verifier"], programs[""])]
        plans += [(name + label, each, [], run) for label, run in programs.items() for name, each in layouts.items()]
        async with AsyncExitStack() as stack:
            setups = []
            for number, (name, machines, options, program) in enumerate(plans):
                say(f"starting the benchmark setup {name}, {len(first)} core(s) per machine")
                home = folder / f"{len(first)}-{number}"
                cluster = open_up_cluster(home, machines, ["--model", model, *options], program)
                setups.append(Setup(name, *await stack.enter_async_context(cluster)))
            await trio.sleep(SETTLE_S if second else 0.0)
            await _run_interleaved(setups, requests)
        rows += [{"cores": len(first), **summarize(setup, setups[0])} for setup in setups]
    notes = ["Two machines are two processes on separate cores, linked over loopback."] if half else []
    return _report(model, rows, notes)


async def bench_cluster(leader: Leader, requests: Sequence[Contract], all_questions: bool) -> dict[str, Any]:
    """Measure a running cluster with drafts and without. Its nodes may run here, so the load is sampled beforehand."""
    load = await sample_load()
    client_and_leader = leader.node, leader.link.peer_id
    setups = [Setup("target alone", *client_and_leader, drafters=0), Setup("with drafts", *client_and_leader)]
    await _run_interleaved(setups, requests, inf if all_questions else CLUSTER_LIMIT_S)
    overview = Overview([await leader_status(leader.link)])
    notes = [*(f"{name}: {assignment}" for name, assignment in overview.parts().items()), *overview.speed()]
    rows = [summarize(setup, setups[0]) for setup in setups]
    return _report(leader.vocabulary.name, rows, notes) | {"machine_load": load}


async def _run_interleaved(setups: list[Setup], requests: Sequence[Contract], limit_s: float = inf) -> None:
    progress, deadline = Progress(), trio.current_time() + limit_s
    for index, contract in enumerate(requests):
        progress("asking", index, len(requests))
        start = index % len(setups)
        for each in setups[start:] + setups[:start]:
            done = await generate(
                each.client, contract, max_drafters=each.drafters, leader=each.leader, domain=NO_PREFIX_SHARING
            )
            each.answers.append(done)
            await until_idle()
        if trio.current_time() > deadline:
            break
    progress.finish()


async def until_idle() -> None:
    """Wait while a node scores its drafter on the last response, which would slow down the next setup."""
    with trio.move_on_after(IDLE_TIMEOUT_S):
        await trio.sleep(IDLE_DELAY_S)
        while max(await trio.to_thread.run_sync(partial(psutil.cpu_percent, 0.1, percpu=True))) > 60:
            pass


def decode_rate(answer: Generation) -> float:
    """Return tokens per second after the first block, which may hold several; 0 if nothing followed it."""
    later = len(answer.tokens) - (answer.origins.find(0) + 1 or 1)
    return later / (answer.last - answer.first) if answer.last > answer.first else 0.0


def summarize(setup: Setup, baseline: Setup) -> dict[str, Any]:
    """Return one row of the report. Raises UsageError if no response was long enough to time."""
    pairs = list(zip(setup.answers, baseline.answers, strict=True))
    rates = [(decode_rate(one), decode_rate(alone)) for one, alone in pairs if decode_rate(one) and decode_rate(alone)]
    if not rates:
        raise UsageError("the responses were too short to time; raise --max-tokens, or use other prompts")
    ratios = [one / alone for one, alone in rates]
    speedup = statistics.geometric_mean(ratios)
    error = statistics.stdev(map(log, ratios)) / sqrt(len(ratios)) if len(ratios) > 1 else 0.0
    return {
        "setup": setup.name,
        "tokens_per_s": round(statistics.geometric_mean(one for one, _ in rates), 2),
        "speedup": round(speedup, 3),
        "standard_error": round(speedup * error, 3),
        "speedups": [round(ratio, 3) for ratio in ratios],
        "speedup_with_prefill": round(statistics.geometric_mean(one.rate / alone.rate for one, alone in pairs), 3),
        "identical": all(one.tokens == alone.tokens for one, alone in pairs),
        "drafters": drafter_list(setup.answers),
    }


def _report(model: str, rows: list[dict[str, Any]], notes: list[str]) -> dict[str, Any]:
    about = {"model": model, "version": agent(), "machine": machine(len(cores())), "prompts": len(rows[0]["speedups"])}
    return about | {"rows": rows, "identical": all(row["identical"] for row in rows), "notes": notes}


def live_text(report: dict[str, Any]) -> str:
    """Return the report as a table that can be pasted into a bug report."""
    head = ("setup", "tokens/s", "speedup", "worst", "with prefill", "same text", "drafted by")
    rows = [
        (
            row["setup"] + (f", {row['cores']} core(s)" if "cores" in row else ""),
            f"{row['tokens_per_s']:.1f}",
            f"{row['speedup']:.2f} ± {row['standard_error']:.2f}",
            f"{min(row['speedups']):.2f}",
            f"{row['speedup_with_prefill']:.2f}",
            "yes" if row["identical"] else "NO",
            ", ".join(f"{plain(each['model'])} {each['committed']}" for each in row["drafters"]) or "-",
        )
        for row in report["rows"]
    ]
    here = "{cpu}, {cores} processors, {system}".format(**report["machine"])
    title = f"{plain(report['model'])}, {report['prompts']} questions, greedy; {report['version']} on {here}"
    return "\n".join([title, "", table(head, rows), "", *map(plain, report["notes"])])
