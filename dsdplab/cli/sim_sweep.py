"""``dsdp sim sweep FILE --over key=values``: a scenario at every point of a grid."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

from dsdpmodels.cores import worth_starting
from reference_nodes.cli.options import add_command, add_json, add_settings, count
from reference_nodes.display.progress import Progress
from reference_nodes.errors import UsageError


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "sweep",
        _sweep,
        "run a scenario over a parameter grid",
        "Run a scenario with every combination of the given values, optionally with several seeds. All points use the "
        "same seeds. Results are cached, and reused as long as the program is unchanged.",
        "dsdp sim sweep edge-cloud --over link.rtt=0.01,0.03,0.08 --repeat 3 --out rtt.json\n"
        "dsdp sim sweep lan-laptops --set window.kind=static --over window.size=0:8 --out windows.csv\n"
        'dsdp sim sweep my.toml --over \'window={kind="static", size=4},{kind="adaptive"}\' --repeat 5',
    )
    parser.add_argument("scenario", metavar="FILE", help="a scenario file, or a name from `dsdp sim list`")
    parser.add_argument(
        "--over",
        action="append",
        default=[],
        metavar="KEY=VALUES",
        help="values separated by commas, or first:last or first:last:step (the last included); may be repeated",
    )
    add_settings(parser, "the file at every point")
    parser.add_argument(
        "--duration", type=float, default=None, metavar="SECONDS", help="simulated seconds (default: from the file)"
    )
    parser.add_argument("--seed", type=count(0), default=None, metavar="N", help="first seed (default: from the file)")
    parser.add_argument("--repeat", type=count(1), default=1, metavar="N", help="seeds per point (default: 1)")
    parser.add_argument(
        "--jobs",
        type=count(1, 1025),
        default=worth_starting(),
        metavar="N",
        help="number of worker processes (default: one per core)",
    )
    parser.add_argument(
        "--out", type=Path, default=None, metavar="FILE", help="write all metrics: .csv, or .json for `dsdp sim plot`"
    )
    parser.add_argument(
        "--show",
        action="append",
        default=[],
        metavar="FIGURE",
        help="metric to show as a column, by its path in the report, such as latency.tpot.p95; may be repeated",
    )
    parser.add_argument("--no-cache", action="store_true", help="neither read nor write cached results")
    add_json(parser, "print everything as one JSON object instead of a table")


def _sweep(args: argparse.Namespace) -> int:
    from dsdplab.simulator.plan.axes import axis_of
    from dsdplab.simulator.plan.cache import Cache, directory
    from dsdplab.simulator.plan.results import SHOWN, table
    from dsdplab.simulator.plan.sweep import sweep

    if not args.over and args.repeat == 1:
        raise UsageError("nothing to sweep over: give --over key=values, or --repeat N for several seeds")
    if args.out is not None and args.out.suffix not in (".csv", ".json"):
        raise UsageError(f"--out {args.out}: the name must end in .csv or .json")
    if args.out is not None and not args.out.absolute().parent.is_dir():
        raise UsageError(f"--out {args.out}: there is no directory {args.out.absolute().parent}")
    settings = list(args.settings)
    if args.duration is not None:
        settings.append(f"duration={args.duration}")
    bar = Progress(" runs", quiet_start=True)

    def progress(done: int, total: int, cached: int) -> None:
        bar("sweep", done, total, f"{cached} cached" if cached else "")

    try:
        results = sweep(
            args.scenario,
            [axis_of(text) for text in args.over],
            settings,
            seed=args.seed,
            repeat=args.repeat,
            jobs=args.jobs,
            cache=Cache(None if args.no_cache else directory()),
            progress=progress,
            shown=args.show,
        )
    finally:
        bar.finish()
    if args.out is not None:
        results.write(args.out)
    print(json.dumps(results.as_json()) if args.json else table(results, args.show or SHOWN))
    return 0
