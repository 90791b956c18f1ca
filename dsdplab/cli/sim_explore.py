"""``dsdp sim explore``: every interleaving of a small case of the `quorum` profile."""

from __future__ import annotations

import argparse
import json
from dataclasses import fields
from typing import Any

from dsdplab.simulator.explore import explore
from dsdplab.simulator.explore_report import Bounds, Report
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.display.progress import Progress

HELP = {
    "blocks": "number of one-token blocks; the last one ends the stream",
    "views": "maximum number of views (leader terms), numbered from 0",
    "faults": "maximum total of crashes, link failures and timeouts",
    "crashes": "maximum crashes, each with or without a restart",
    "drops": "maximum link failures, each with or without a reconnect",
    "timeouts": "maximum leader timeouts",
    "opens": "maximum times that a client opens the session",
}


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "explore",
        _explore,
        "explore every event order in a three-node cluster",
        "Visit every state that three nodes can reach from the start of one session, within bounds: every message, "
        "disk write, timer, crash and link failure in every order. Prints the number of states, and the shortest path "
        "to any violation. Exit code 1 for a violation. Takes minutes, and about 200 bytes of memory per state.",
        "dsdp sim explore\ndsdp sim explore --faults 0\ndsdp sim explore --faults 2 --blocks 1 --json",
    )
    for bound in fields(Bounds):
        name = f"--{bound.name.replace('_', '-')}"
        if bound.name in HELP:
            text = f"{HELP[bound.name]} (default: %(default)s)"
            parser.add_argument(name, type=count(0), default=bound.default, metavar="N", help=text)
    parser.add_argument("--verify-apart", action="store_true", help="model each verifier response as a separate step")
    parser.add_argument(
        "--notice-apart", action="store_true", help="let each end of a failed link notice it in a separate step"
    )
    parser.add_argument(
        "--max-states", type=count(1), default=None, metavar="N", help="stop the breadth-first search after N states"
    )
    add_json(parser)


def _explore(args: argparse.Namespace) -> int:
    bounds = Bounds(**{bound.name: getattr(args, bound.name) for bound in fields(Bounds)})
    with Progress(" states", quiet_start=True) as bar:

        def progress(report: Report) -> None:
            bar("exploring", report.states, 0, f"{report.depth} steps deep")

        report = explore(bounds, max_states=args.max_states, progress=progress)
    if args.json:
        print(json.dumps(report.as_json()))
    else:
        print(_summary(report))
    return 1 if report.violations else 0


def _summary(report: Report) -> str:
    extent = "all within the bounds" if report.finished else "not all within the bounds"
    lines = [
        f"{report.states:,} states ({extent}), {report.transitions:,} transitions, up to {report.depth} steps deep, "
        f"{report.seconds:.0f} s",
        f"{report.ends:,} states in which nothing can happen any more; in {report.complete:,} the stream is complete",
        f"{len(report.violations)} violations",
    ]
    for violation in report.violations:
        lines += ["", f"{violation.check}: {violation.text}", violation.chart.rstrip()]
    return "\n".join(lines)
