"""``dsdp sim plot``: publication-quality plots of sweeps and runs."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dsdplab.simulator.plan.schema import ScenarioError
from reference_nodes.cli.options import add_command, add_json, add_settings, count
from reference_nodes.display.progress import Progress, say
from reference_nodes.errors import UsageError

if TYPE_CHECKING:
    from dsdplab.simulator.plan.sources import Source

KINDS = {
    "over": "a metric against a swept parameter",
    "latency": "latency distributions",
    "waste": "outcomes of draft tokens",
    "course": "throughput, load and latencies over time",
}
WINDOWS = 60
"""Over time, where a scenario that is run for its figures does not say how wide they are."""


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "plot",
        _plot,
        "plot a sweep, saved runs or a scenario",
        "Plot the output of `dsdp sim sweep --out X.json`, `dsdp sim run --json` or `dsdp sim run --rows`, or run a "
        "scenario and plot it. Several runs are plotted side by side. Bands are 95 % confidence intervals of the "
        "mean over seeds. Needs matplotlib, from the `plots` extra.",
        "dsdp sim plot rtt.json --out rtt-by-link\n"
        "dsdp sim plot rtt.json --figure over --x link.rtt --show latency.tpot.p95 --out tpot.pdf\n"
        "dsdp sim plot flaky-home --figure course --show tokens_per_second,ttft --format svg\n"
        "dsdp sim plot rtt.json --where link.rtt=0.08 --figure latency\n"
        "dsdp sim plot goals.json --figure over --show latency.e2e.mean,costs.tokens_per_money --best\n"
        "dsdp sim plot before.json after.json --figure latency --show ttft,itl --width column",
    )
    parser.add_argument(
        "sources", nargs="+", metavar="FILE", help="result files (.json, .csv, .parquet), or a scenario file or name"
    )
    what = "; ".join(f"{name}: {text}" for name, text in KINDS.items())
    parser.add_argument("--figure", choices=tuple(KINDS), default=None, help=f"{what} (default: all that apply)")
    parser.add_argument(
        "--x",
        default=None,
        metavar="KEY",
        help="x axis for --figure over: a swept key, or a metric such as verifiers.load",
    )
    parser.add_argument(
        "--show",
        default="",
        metavar="NAMES",
        help="comma-separated metrics, one panel each. For over: paths in the report (latency.tpot.p95); for latency: "
        "ttft, tpot, itl, e2e; for course: names of the report's time series",
    )
    parser.add_argument("--best", action="store_true", help="with --figure over: circle the best point of each line")
    parser.add_argument(
        "--where",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="plot only the sweep points where a swept key has this value; may be repeated",
    )
    parser.add_argument(
        "--out", "-o", type=Path, default=None, metavar="NAME", help="output base name (default: from the source)"
    )
    parser.add_argument(
        "--format", type=formats, default=None, metavar="KINDS", help="any of pdf,svg,png (default: pdf,png)"
    )
    parser.add_argument("--width", choices=("page", "column"), default="page", help="figure width (default: page)")
    add_settings(parser, "a scenario that is run now")
    parser.add_argument(
        "--duration", type=float, default=None, metavar="SECONDS", help="simulated seconds, when running a scenario"
    )
    parser.add_argument("--seed", type=count(0), default=None, metavar="N", help="random seed, when running a scenario")
    add_json(parser, "print the names of the files as JSON")


def formats(text: str) -> tuple[str, ...]:
    """An argparse type."""
    from dsdplab.simulator.plan.style import FORMATS

    kinds = tuple(dict.fromkeys(part.strip().lower() for part in text.split(",") if part.strip()))
    if not kinds or not set(kinds) <= set(FORMATS):
        raise argparse.ArgumentTypeError(f"{text!r}: expected a comma-separated subset of {', '.join(FORMATS)}")
    return kinds


def _plot(args: argparse.Namespace) -> int:
    from dsdplab.simulator.plan.sources import joined
    from dsdplab.simulator.plan.style import save, styled

    stem, kinds = _target(args)
    if args.show and args.figure is None:
        raise UsageError("--show applies to one figure: select it, for example with --figure over")
    if args.x is not None and args.figure not in (None, "over"):
        raise UsageError(f"--x applies to --figure over, not to {args.figure}")
    if args.best and args.figure not in (None, "over"):
        raise UsageError(f"--best applies to --figure over, not to {args.figure}")
    written: list[Path] = []
    with styled():
        source = joined([(name, _source(args, name)) for name in args.sources])
        makers = _makers(args, source)
        if args.figure is not None and args.figure not in makers:
            raise ScenarioError("", f"no figure {args.figure!r} in {', '.join(args.sources)}: {_why_not(args.figure)}")
        wanted = [name for name in makers if args.figure is None or name.partition("-")[0] == args.figure]
        for name in wanted:
            try:
                figure = makers[name]()
            except ScenarioError as error:
                if args.figure is not None or len(wanted) == 1:
                    raise
                say(f"skipping figure {name!r}: {error}")
                continue
            written += save(figure, stem if len(wanted) == 1 else stem.with_name(f"{stem.name}-{name}"), kinds)
    if args.json:
        print(json.dumps({"files": [str(path) for path in written]}))
    else:
        print("\n".join(map(str, written)) or "nothing to draw")
    return 0 if written else 1


def _target(args: argparse.Namespace) -> tuple[Path, tuple[str, ...]]:
    """(path without the ending, formats)."""
    from dsdplab.simulator.plan.style import FORMATS

    stem = args.out or Path(Path(args.sources[0]).stem)
    kinds = args.format
    ending = stem.suffix[1:].lower()
    if ending in FORMATS:
        if kinds is not None and kinds != (ending,):
            raise UsageError(f"--out {args.out} implies {ending}, but --format is {','.join(kinds)}: use only one")
        stem, kinds = stem.with_suffix(""), (ending,)
    if not stem.absolute().parent.is_dir():
        raise UsageError(f"--out {args.out}: there is no directory {stem.absolute().parent}")
    return stem, kinds or ("pdf", "png")


def _source(args: argparse.Namespace, name: str) -> Source:
    from dsdplab.simulator.plan.loader import load
    from dsdplab.simulator.plan.run import run
    from dsdplab.simulator.plan.sources import of_report, read_source

    path = Path(name)
    if path.suffix in (".json", ".csv", ".parquet"):
        if args.settings or args.seed is not None or args.duration is not None:
            raise UsageError(f"--set, --seed and --duration apply only to scenarios; {name} holds results")
        return read_source(path, args.where)
    if args.where:
        raise UsageError(f"--where applies only to a sweep, but {name} is a scenario")
    settings = list(args.settings)
    if args.duration is not None:
        settings.append(f"duration={args.duration}")
    scenario = load(name, settings)
    if not scenario.series:
        scenario = replace(scenario, series=(scenario.duration + scenario.drain) / WINDOWS)
    bar = Progress(" s", quiet_start=True)
    progress = partial(bar, "simulating")
    report = run(scenario, seed=args.seed, progress=progress)
    bar.finish()
    return of_report(report)


def _makers(args: argparse.Namespace, source: Source) -> dict[str, Callable[[], Any]]:
    """What can be drawn of a source, by name."""
    from dsdplab.simulator.plan import plots, plots_runs

    shown = tuple(part.strip() for part in args.show.split(",") if part.strip())
    makers: dict[str, Callable[[], Any]] = {}
    results = source.results
    if results is not None:
        makers["over"] = lambda: plots.over(results, shown or plots.SHOWN, args.x, args.width, args.best)
    if source.curves:
        usual = plots_runs.USUAL
        for name, part in _parts("latency", source.curves):
            makers[name] = partial(plots_runs.distributions, part, shown or usual, source.limits, args.width)
    if source.runs:
        makers["waste"] = lambda: plots_runs.waste(source.runs, args.width)
    if args.figure == "course" or any(figures.get("series") for figures in source.runs.values()):
        for name, runs in _parts("course", source.runs):
            makers[name] = partial(plots_runs.courses, runs, shown or plots_runs.PANELS, args.width)
    return makers


def _parts(name: str, lines: Mapping[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    """As many figures as it takes, `latency`, `latency-2`, ..., none with more lines than one can tell apart."""
    from dsdplab.simulator.plan.style import MOST_LINES

    left = list(lines.items())
    for number, start in enumerate(range(0, len(left), MOST_LINES), 1):
        yield name if number == 1 else f"{name}-{number}", dict(left[start : start + MOST_LINES])


def _why_not(figure: str) -> str:
    if figure == "over":
        return "it needs a sweep over at least one key (`dsdp sim sweep FILE --over KEY=VALUES --out X.json`)"
    return "per-request rows contain only latencies; pass the report instead (`dsdp sim run FILE --json`)"
