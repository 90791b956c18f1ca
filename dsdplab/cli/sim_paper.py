"""``dsdp sim paper``: run the DSD paper's experiments, and compare its claims with the results."""

from __future__ import annotations

import argparse
import json
from functools import partial
from typing import Any

from dsdpmodels.cores import worth_starting
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.display.progress import Progress


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "paper",
        _run,
        "run the experiments of the DSD paper",
        "Simulate the setup of the DSD paper (arXiv 2511.21669) with the protocol's state machines: 20 targets, 600 "
        "and 1,000 drafters, RTT 10 and 30 ms, fixed, dynamic, learned and DSDP's default windows, three routers and "
        "two batchers; plus RTT 80 ms against the target alone. Latencies and acceptance are inputs, printed with the "
        "result. Takes about 1.5 hours of CPU time, or under two minutes with --quick (a tenth of the fleet).",
        "dsdp sim paper --quick\ndsdp sim paper --quick --json\ndsdp sim paper --jobs 2 > paper.txt",
    )
    parser.add_argument("--quick", action="store_true", help="use 2 targets instead of 20, and fewer, shorter runs")
    parser.add_argument("--seed", type=count(0), default=1, metavar="N", help="random seed (default: %(default)s)")
    parser.add_argument(
        "--jobs",
        type=count(1, 1025),
        default=worth_starting(),
        metavar="N",
        help="number of worker processes (default: one per core)",
    )
    add_json(parser)


def _run(args: argparse.Namespace) -> int:
    from dsdplab.simulator.plan.paper.compare import outcome
    from dsdplab.simulator.plan.paper.paper import grid, run_cells
    from dsdplab.simulator.plan.paper.setting import FULL, QUICK
    from dsdplab.simulator.plan.paper.table import page

    cells = grid(args.quick)
    with Progress(" cells") as bar:
        bar("simulating", 0, len(cells))  # the first one of the whole takes minutes
        results = run_cells(cells, QUICK if args.quick else FULL, args.seed, args.jobs, partial(bar, "simulating"))
    if args.json:
        print(json.dumps(outcome(results, args.quick, args.seed)))
    else:
        print(page(results, args.quick, args.seed))
    return 0
