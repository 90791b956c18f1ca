"""``dsdp sim plan``: which machines do what, and what to type."""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict
from typing import Any

from reference_nodes.cli.options import add_command, add_json, count


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "plan",
        _run,
        "recommend roles, draft models and layer splits",
        "A file says which machines there are, how they are linked, what is asked, and whether latency, cost or energy "
        "counts. All ways to share the work are tried in the simulator, in rounds, and the best one is printed with "
        "the commands that start it. Ready files: home, office, rented.",
        "dsdp sim plan office\ndsdp sim plan my-machines.toml --json",
    )
    parser.add_argument("file", metavar="FILE", help="machines and wishes, or the name of a ready file")
    parser.add_argument("--seed", type=count(0), default=1, metavar="N", help="the first of two (default: %(default)s)")
    add_json(parser)


def _run(args: argparse.Namespace) -> int:
    from dsdplab.simulator.plan.deploy import load_wishes, plan
    from dsdplab.simulator.plan.start import commands, text_of

    planned = plan(load_wishes(args.file), (args.seed, args.seed + 1))
    if args.json:
        body = {
            "goal": planned.wishes.goal,
            "choice": asdict(planned.choice),
            planned.figure: planned.value,
            "obvious": asdict(planned.obvious) | {planned.figure: planned.obvious_value},
            "gain": planned.gain,
            "tried": planned.tried,
            "commands": [
                {"machine": node, "command": command} for node, command in commands(planned.wishes, planned.choice)
            ],
        }
        print(json.dumps(body))
    else:
        print(text_of(planned))
    return 0
