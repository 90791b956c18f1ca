"""``dsdp sim check``: compare simulated results with published figures."""

from __future__ import annotations

import argparse
import json
from itertools import count
from typing import Any

from reference_nodes.cli.options import add_command, add_json
from reference_nodes.display.progress import Progress


def add(kinds: Any) -> None:
    add_json(
        add_command(
            kinds,
            "check",
            _run,
            "compare simulated results with published figures",
            "Reproduce published figures: the closed loop and the three unequal targets of the DSD paper's simulator, "
            "window policies against a fixed window, the break-even RTT for remote drafts, and the time per "
            "token of a split target. Each is within its tolerance, or explains why not. Takes a minute or less.",
            "dsdp sim check\ndsdp sim check --json",
        )
    )


def _run(args: argparse.Namespace) -> int:
    from dsdplab.simulator.plan.published import compare, text_of

    parts = count()
    with Progress(" parts", quiet_start=True) as bar:
        rows = compare(lambda part: bar("checking", next(parts), 0, part))
    if args.json:
        within = sum([row.within for row in rows])
        print(json.dumps({"within": within, "of": len(rows), "figures": [row.as_json() for row in rows]}))
    else:
        print(text_of(rows))
    return 0 if all(row.within or row.reason for row in rows) else 1
