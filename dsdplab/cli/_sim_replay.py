"""``dsdp sim replay``: check fault simulator runs against the formal model of the `quorum` profile."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dsdplab.simulator.mutants import MUTANTS
from dsdplab.simulator.progress import swarm_progress
from reference_nodes.cli.options import add_command, add_json

if TYPE_CHECKING:
    from dsdplab.simulator._replay import Replayed


def add(kinds: Any, seed_range: Callable[[str], range]) -> None:
    parser = add_command(
        kinds,
        "replay",
        _replay,
        "check simulated runs against the formal quorum model",
        "Run randomized fault scenarios, and use Spin to replay the actions of leaders and voters in the Promela "
        "model of the quorum profile. At the first run that the model does not allow, print its last steps and exit "
        "with code 1. Needs spin and gcc.",
        "dsdp sim replay --seeds 1-100\ndsdp sim replay --takeovers\ndsdp sim replay --mutant minority-commits",
    )
    parser.add_argument(
        "--seeds", type=seed_range, default=range(1, 101), metavar="FIRST-LAST", help="seeds to run (default: 1-100)"
    )
    parser.add_argument("--takeovers", action="store_true", help="fail leaders repeatedly, to cause many view changes")
    supported_mutants = [
        name for name, bug in MUTANTS.items() if not (bug.followers or bug.parts or bug.machines or bug.guests)
    ]
    parser.add_argument("--mutant", choices=supported_mutants, default=None, metavar="NAME", help="inject this bug")
    parser.add_argument("--model", type=Path, metavar="FILE", help="Promela model (default: spec/model/quorum.pml)")
    add_json(parser)


def _replay(args: argparse.Namespace) -> int:
    from dsdplab.simulator._replay import MODEL, replay

    model = args.model or MODEL
    with swarm_progress("replay") as progress:
        result = replay(args.seeds, takeovers=args.takeovers, mutant=args.mutant, model=model, progress=progress)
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
