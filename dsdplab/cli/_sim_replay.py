"""``dsdp sim replay``: runs of the fault simulator, held against the model of the `quorum` profile."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from dsdplab.simulator._replay import MODEL, Replayed, replay
from dsdplab.simulator.mutants import MUTANTS
from dsdplab.simulator.progress import SwarmProgress
from reference_nodes.cli.options import add_command, add_json


def add(kinds: Any, seed_range: Callable[[str], range]) -> None:
    parser = add_command(
        kinds,
        "replay",
        _replay,
        "check simulated runs against the formal quorum model",
        "Run seeds of the swarm, and have Spin take what leaders and voters did through the actions of the Promela "
        "model of the quorum profile. Ends with exit code 1 at the first run that the model does not allow, and prints "
        "its last steps. Needs spin and gcc.",
        "dsdp sim replay --seeds 1-100\ndsdp sim replay --takeovers\ndsdp sim replay --mutant minority-commits",
    )
    parser.add_argument(
        "--seeds", type=seed_range, default=range(1, 101), metavar="FIRST-LAST", help="(default: 1-100)"
    )
    parser.add_argument("--takeovers", action="store_true", help="leaders are struck again and again: many views")
    plain = [name for name, bug in MUTANTS.items() if not (bug.followers or bug.parts or bug.machines or bug.guests)]
    parser.add_argument("--mutant", choices=plain, default=None, metavar="NAME", help="with a planted bug")
    parser.add_argument(
        "--model", type=Path, default=MODEL, metavar="FILE", help="(default: spec/model/quorum.pml of the checkout)"
    )
    add_json(parser)


def _replay(args: argparse.Namespace) -> int:
    with SwarmProgress(sys.stderr, "replay") as progress:
        result = replay(args.seeds, takeovers=args.takeovers, mutant=args.mutant, model=args.model, progress=progress)
    if args.json:
        failure = None if result.failure is None else asdict(result.failure)
        body = {"seeds": result.seeds, "steps": result.steps, "runs_with": result.runs_with, "failure": failure}
        print(json.dumps(body))
    else:
        print(_summary(result))
    return 0 if result.failure is None else 1


def _summary(result: Replayed) -> str:
    lines = [
        f"{result.seeds} seeds, {result.steps.total()} steps: "
        + ", ".join(f"{number} {action}" for action, number in sorted(result.steps.items())),
        "of these runs: " + "; ".join(f"{name} in {number}" for name, number in result.runs_with.items()),
    ]
    if result.failure is None:
        return "\n".join([*lines, "the model allows them all"])
    return "\n".join([*lines, f"seed {result.failure.seed}: {result.failure.text}", *result.failure.steps])
