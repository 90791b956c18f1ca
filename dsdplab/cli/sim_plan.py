"""``dsdp sim run FILE`` and ``dsdp sim list``: the planning simulator."""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

from dsdplab.simulator.plan.loader import gallery, load
from dsdplab.simulator.plan.report import text_of
from dsdplab.simulator.plan.rows import RowWriter, write_series
from dsdplab.simulator.plan.run import run
from reference_nodes.cli.options import add_command, add_json, add_settings
from reference_nodes.display.progress import Progress
from reference_nodes.errors import UsageError

WINDOWS = 100
"""Over time, where the scenario does not say how wide they are."""


def add_options(parser: argparse.ArgumentParser) -> None:
    """Options of ``dsdp sim run`` that belong to scenario files."""
    parser.add_argument(
        "scenario",
        nargs="?",
        default=None,
        metavar="FILE",
        help="a scenario file, or a name from `dsdp sim list`; without one, --seed N runs a randomized fault scenario",
    )
    add_settings(parser, "the file")
    parser.add_argument(
        "--duration", type=float, default=None, metavar="SECONDS", help="simulated seconds (default: from the file)"
    )
    parser.add_argument(
        "--rows", type=Path, default=None, metavar="FILE", help="write one row per request, as CSV or .parquet"
    )
    parser.add_argument(
        "--over-time",
        type=Path,
        default=None,
        metavar="FILE",
        help="write one CSV row per time interval; the interval is the scenario's `series`, or 1/100 of the run",
    )


def add_list(kinds: Any) -> None:
    listing = add_command(
        kinds,
        "list",
        _list,
        "list the built-in scenarios",
        "List the scenarios that come with this installation, for `dsdp sim run NAME`.",
        "dsdp sim list\ndsdp sim run edge-cloud --set link.rtt=0.08",
    )
    add_json(listing)


def add_keys(kinds: Any) -> None:
    keys = add_command(
        kinds,
        "keys",
        _keys,
        "describe every key of a scenario file",
        "Describe the schema of scenario files: tables, keys, units, limits and defaults.",
        "dsdp sim keys\ndsdp sim keys window\ndsdp sim keys fault --json",
    )
    keys.add_argument("table", nargs="?", default="", metavar="TABLE", help="show only this table, such as window")
    keys.add_argument("--markdown", action="store_true", help="print the Markdown used in planning-reference.md")
    add_json(keys)


def _keys(args: argparse.Namespace) -> int:
    from dsdplab.simulator.plan import keys

    if args.markdown and (args.table or args.json):
        raise UsageError("--markdown prints everything: omit TABLE and --json")
    if args.markdown:
        print(keys.markdown(), end="")
        return 0
    text = keys.text(args.table)
    if args.json:
        chosen = [asdict(section) for section in keys.sections() if args.table in section.title]
        print(json.dumps({"tables": chosen}))
    else:
        print(text)
    return 0


def run_scenario(args: argparse.Namespace) -> int:
    """``dsdp sim run FILE``."""
    for name, path in (("rows", args.rows), ("over-time", args.over_time)):
        if path is not None and not path.absolute().parent.is_dir():
            raise UsageError(f"--{name} {path}: there is no directory {path.absolute().parent}")
    settings = list(args.settings)
    if args.duration is not None:
        settings.append(f"duration={args.duration}")
    scenario = load(args.scenario, settings)
    if args.seed is not None:
        scenario = replace(scenario, seed=args.seed)
    if args.over_time is not None and not scenario.series:
        scenario = replace(scenario, series=(scenario.duration + scenario.drain) / WINDOWS)
    bar = Progress(" s", quiet_start=True)
    progress = partial(bar, "simulating")
    with RowWriter(args.rows) as rows:
        report = run(scenario, on_row=rows.write if args.rows else None, progress=progress)
    bar.finish()
    if args.over_time is not None:
        write_series(args.over_time, report["series"])
    print(json.dumps(report.as_json()) if args.json else text_of(report))
    return 0


def _list(args: argparse.Namespace) -> int:
    found = {name: load(path).about for name, path in gallery().items()}
    if args.json:
        print(json.dumps({"scenarios": [{"name": name, "about": about} for name, about in found.items()]}))
    else:
        width = max(map(len, found))
        print("\n".join(f"{name:<{width}}  {about}" for name, about in found.items()))
    return 0
