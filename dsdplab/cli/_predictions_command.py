"""``dsdp bench predictions``: the planner's predictions against live nodes."""

from __future__ import annotations

import argparse
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.cli.runner import run_trio
from reference_nodes.display.progress import Progress


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "predictions",
        run,
        "compare the planner's predictions with live nodes",
        "Profile a model, and predict its speed on one machine, as two copies and split, for short questions, a "
        "document and four users. Then measure the same with one process and one thread per node. Needs two idle "
        "cores, and a model that the built-in engine can split.",
        "dsdp bench predictions",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target (default: %(default)s)")
    sizes = (
        ("document-tokens", 128, 512, "tokens of the document"),
        ("max-tokens", 16, 48, "tokens per response"),
        ("repeat", 1, 3, "timed responses per user"),
    )
    for name, least, default, text in sizes:
        described = f"{text} (default: {default})"
        parser.add_argument(f"--{name}", type=count(least), default=default, metavar="N", help=described)
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench._predictions import bench_predictions, predictions_text, write_profile
    from reference_nodes.cli.demo_command import log_directory
    from reference_nodes.text.models.fetching import ensure_model

    ensure_model(args.model)
    with log_directory(None) as logs:
        profile, progress = logs / "profile.json", Progress()
        write_profile(args.model, args.document_tokens, profile, progress)
        progress.finish()
        sizes = args.document_tokens, args.max_tokens, args.repeat
        report = run_trio(bench_predictions, args.model, profile, *sizes, logs)
    print_report(args, report, predictions_text)
    return 0
