"""``dsdp sim``: the planning simulator (scenario files) and the fault simulator (seeds, charts, injected bugs)."""

from __future__ import annotations

import argparse
import json
from contextlib import nullcontext
from typing import Any

from dsdplab.cli import _sim_replay, sim_check, sim_explore, sim_machines, sim_paper, sim_plan, sim_plot, sim_sweep
from dsdplab.simulator._placement import RECOVERY_TIMEOUT_S, play
from dsdplab.simulator.examples import EXAMPLES, example_chart, page
from dsdplab.simulator.mutants import MUTANTS, planted
from dsdplab.simulator.progress import swarm_progress
from dsdplab.simulator.report import explain, explain_machines, mutant_table
from dsdplab.simulator.runner import run
from dsdplab.simulator.shrink import shrink
from dsdplab.simulator.swarm import Swarm, about_machines, scenario_of, sweep
from dsdpmodels.cores import worth_starting
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.errors import UsageError

SHOWN = 3
"""Violations that are explained with a chart."""
LINES = 60
MUTANT_SEEDS = 10_000


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "sim",
        None,
        COMMANDS["sim"],
        "Run the protocol's real state machines on a virtual clock. With a scenario file, predict the performance of "
        "its devices, links and policies. With a seed, test them under randomized faults.",
        "dsdp sim list\ndsdp sim run edge-cloud --set link.rtt=0.08\ndsdp sim swarm --seeds 1-100000 --jobs 2\n"
        "dsdp sim run --seed 7 --chart\ndsdp sim chart leader-crash\ndsdp sim mutants",
    )
    kinds = parser.add_subparsers(dest="sim", metavar="WHAT", required=True)
    _add_swarm(kinds)
    _add_run(kinds)
    sim_plan.add_list(kinds)
    sim_plan.add_keys(kinds)
    sim_sweep.add(kinds)
    sim_plot.add(kinds)
    sim_paper.add(kinds)
    sim_check.add(kinds)
    sim_machines.add(kinds)
    charts = add_command(
        kinds,
        "chart",
        _chart,
        "print a sequence chart from the specification",
        "Print the sequence chart of normal operation, a leader crash or a network partition.",
        "dsdp sim chart normal\ndsdp sim chart partition",
    )
    charts.add_argument("example", choices=(*EXAMPLES, "all"), help="chart to print, or all for a Markdown page")
    mutants = add_command(
        kinds,
        "mutants",
        _mutants,
        "inject bugs, and report which check catches each",
        "Remove one rule at a time from the state machines, and run randomized fault scenarios until a check fails. "
        "Exit code 1 if a bug goes undetected.",
        "dsdp sim mutants\ndsdp sim mutants --only minority-commits,block-is-not-stored --json",
    )
    mutants.add_argument(
        "--seeds", type=count(1), default=MUTANT_SEEDS, metavar="N", help="try seeds 1 to N (default: %(default)s)"
    )
    mutants.add_argument("--only", default="", metavar="NAMES", help="inject only these bugs (comma-separated)")
    _add_jobs(mutants)
    add_json(mutants)
    sim_explore.add(kinds)
    _sim_replay.add(kinds, seed_range)


def _add_swarm(kinds: Any) -> None:
    swarm = add_command(
        kinds,
        "swarm",
        _swarm,
        "run many randomized fault scenarios",
        "Run one randomized scenario per seed. In phase 1 any fault may occur, and all safety rules must hold. In "
        "phase 2 a majority is healthy, and the stream must complete. Progress goes to stderr. A violation is printed "
        "with its seed and a sequence chart. Exit code 1 if there is any.",
        "dsdp sim swarm --seeds 1-100000\ndsdp sim swarm --seeds 1-2000 --check-determinism --json",
    )
    swarm.add_argument(
        "--seeds", type=seed_range, default=range(1, 1001), metavar="FIRST-LAST", help="seeds to run (default: 1-1000)"
    )
    _add_jobs(swarm)
    swarm.add_argument("--stop-after", type=count(1), default=None, metavar="K", help="stop after K violations")
    swarm.add_argument("--check-determinism", action="store_true", help="run each seed twice and compare the traces")
    _add_followers(swarm)
    _add_mutant(swarm)
    add_json(swarm)


def _add_run(kinds: Any) -> None:
    one = add_command(
        kinds,
        "run",
        _run,
        "run one scenario file, or one fault scenario by seed",
        "Run a scenario file and print its latencies, throughput, acceptance rate and utilization. Without a file, "
        "run and describe the randomized fault scenario for one seed; exit code 1 for a violation.",
        "dsdp sim run lan-laptops\ndsdp sim run my.toml --set window.kind=static --set window.size=4 --rows out.csv\n"
        "dsdp sim run --seed 7 --chart\ndsdp sim run --seed 7 --chart --last 40\n"
        "dsdp sim run --seed 1 --mutant minority-commits --shrink --chart",
    )
    sim_plan.add_options(one)
    one.add_argument(
        "--seed", type=count(0), default=None, metavar="N", help="fault scenario to run, or override the file's seed"
    )
    one.add_argument("--chart", action="store_true", help="print the sequence chart")
    one.add_argument("--last", type=count(1), default=None, metavar="K", help="print only the chart's last K lines")
    one.add_argument("--shrink", action="store_true", help="look for the smallest scenario that breaks the same rule")
    _add_followers(one)
    _add_mutant(one)
    add_json(one)


def _add_jobs(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--jobs",
        type=count(1, 1025),
        default=worth_starting(),
        metavar="N",
        help="number of worker processes (default: one per core)",
    )


def _add_mutant(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--mutant", choices=tuple(MUTANTS), default=None, metavar="NAME", help="inject this bug")


def _add_followers(parser: argparse.ArgumentParser) -> None:
    kinds = parser.add_mutually_exclusive_group()
    kinds.add_argument(
        "--followers", action="store_true", help="also move sessions between verifiers, with KV cache transfer"
    )
    kinds.add_argument("--guests", action="store_true", help="also add guest drafters that connect and disconnect")
    kinds.add_argument("--split", action="store_true", help="also split some targets across machines")
    kinds.add_argument(
        "--machines", action="store_true", help="simulate `dsdp up` machines that join, fail, return and change speed"
    )


def seed_range(text: str) -> range:
    """``FIRST-LAST``, both included, or one seed. Raises ArgumentTypeError."""
    first, dash, last = text.partition("-")
    try:
        start, end = int(first), int(last if dash else first)
    except ValueError:
        start, end = 1, 0
    if not 0 <= start <= end:
        raise argparse.ArgumentTypeError(f"{text!r} is not a range of seeds, such as 1-1000")
    return range(start, end + 1)


# ---------------------------------------------------------------- commands


def _swarm(args: argparse.Namespace) -> int:
    with swarm_progress() as progress:
        swarm = sweep(
            args.seeds,
            jobs=args.jobs,
            mutant=args.mutant,
            check_determinism=args.check_determinism,
            followers=args.followers,
            stop_after=args.stop_after,
            progress=progress,
            parts=args.split,
            machines=args.machines,
            guests=args.guests,
        )
    if args.json:
        print(json.dumps(swarm.as_json()))
    else:
        print(_summary(swarm))
        for found in swarm.found[:SHOWN]:
            if about_machines(args.machines, args.mutant):
                with planted(args.mutant) if args.mutant else nullcontext():
                    print(explain_machines(found.seed, play(found.seed)))
                continue
            kind = {"followers": args.followers, "parts": args.split, "guests": args.guests}
            print(explain(found.seed, mutant=args.mutant, last=LINES, **kind))
    return 1 if swarm.found else 0


def _summary(swarm: Swarm) -> str:
    figures = ", ".join(f"{name} in {number}" for name, number in sorted(swarm.runs_with.items()))
    lines = [
        f"{swarm.seeds} seeds, {len(swarm.found)} violations, {swarm.events} events, "
        f"{swarm.seeds / swarm.seconds:.0f} seeds/s",
        f"of these runs: {figures}",
    ]
    if swarm.totals:
        lines.append("totals: " + ", ".join(f"{name} {number}" for name, number in sorted(swarm.totals.items())))
        times = ", ".join(f"{seconds:.1f} s {name}" for name, seconds in sorted(swarm.longest.items()))
        lines.append(
            f"longest time to an answer: {times or 'none was due'}; the limit is {RECOVERY_TIMEOUT_S:g} s plus loading"
        )
    lines += [f"seed {found.seed}: {found.check}: {found.text.splitlines()[0]}" for found in swarm.found]
    return "\n".join(lines)


def _run(args: argparse.Namespace) -> int:
    if args.scenario is not None:
        if args.chart or args.shrink or args.mutant or args.last:
            raise UsageError("--chart, --last, --shrink and --mutant apply to fault scenarios, not to scenario files")
        return sim_plan.run_scenario(args)
    if args.settings or args.rows or args.over_time or args.duration is not None:
        raise UsageError("--set, --rows, --over-time and --duration need a scenario file; `dsdp sim list` names some")
    if args.seed is None:
        raise UsageError("name a scenario file (see `dsdp sim list`), or a fault scenario such as --seed 7")
    if args.json and args.chart:
        raise UsageError("--json prints one object, --chart a chart: choose one")
    machines = about_machines(args.machines, args.mutant)
    if machines and args.shrink:
        raise UsageError("a run with --machines generates its events as it goes and cannot be shrunk; omit --shrink")
    with planted(args.mutant) if args.mutant else nullcontext():
        kind = args.followers, args.mutant, args.split, args.guests
        outcome = play(args.seed) if machines else run(scenario_of(args.seed, *kind))
        if args.shrink:
            outcome = shrink(outcome)
    violation = outcome.violation
    if args.json:
        body = {
            "seed": args.seed,
            "violation": None if violation is None else {"check": violation.check, "text": violation.text},
            "digest": outcome.digest(),
            "events": outcome.events,
            "seconds": round(outcome.seconds, 6),
        }
        print(json.dumps(body))
    elif machines:
        print(explain_machines(args.seed, outcome, last=args.last, with_chart=args.chart))
    else:
        print(explain(args.seed, outcome=outcome, last=args.last, with_chart=args.chart))
    return 0 if violation is None else 1


def _chart(args: argparse.Namespace) -> int:
    print(page() if args.example == "all" else example_chart(args.example), end="")
    return 0


def _mutants(args: argparse.Namespace) -> int:
    names = [name.strip() for name in args.only.split(",") if name.strip()] or list(MUTANTS)
    unknown = [name for name in names if name not in MUTANTS]
    if unknown:
        raise UsageError(f"no mutant {unknown[0]!r}; choose from {', '.join(MUTANTS)}")
    results: dict[str, Swarm] = {}
    for number, name in enumerate(names, start=1):
        with swarm_progress(f"{name} ({number} of {len(names)})") as progress:
            results[name] = sweep(
                range(1, args.seeds + 1), jobs=args.jobs, mutant=name, stop_after=1, progress=progress
            )
    if args.json:
        rows = [
            {
                "mutant": name,
                "clause": MUTANTS[name].breaks,
                "text": MUTANTS[name].text,
                "check": swarm.found[0].check if swarm.found else None,
                "seeds": swarm.found[0].seed if swarm.found else swarm.seeds,
            }
            for name, swarm in results.items()
        ]
        print(json.dumps({"mutants": len(rows), "caught": sum(row["check"] is not None for row in rows), "rows": rows}))
    else:
        print(mutant_table(results), end="")
    return 0 if all(swarm.found for swarm in results.values()) else 1
