"""``dsdp bench page``: what a streamed word costs in the browser."""

from __future__ import annotations

import argparse
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.cli.runner import run_trio


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "page",
        run,
        "the web UI's rendering time per streamed word",
        "The page gets a written answer word by word, below 10 and below 500 messages, and at the end of an answer of "
        "8,000 tokens. Times are the browser's own, a word. Needs Chromium.",
        "dsdp bench page\ndsdp bench page --words 600 --repeat 5 --json",
    )
    parser.add_argument("--words", type=count(1), default=300, metavar="N", help="of each run (default: %(default)s)")
    parser.add_argument(
        "--repeat", type=count(1), default=3, metavar="N", help="runs of each, in turn (default: %(default)s)"
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.page import bench_page, page_text

    report = run_trio(bench_page, args.words, args.repeat)
    print_report(args, report, page_text)
    return 0
