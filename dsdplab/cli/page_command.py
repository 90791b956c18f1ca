"""``dsdp bench page``: the web UI's rendering time per streamed word."""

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
        "Stream a canned response to the web UI word by word: after 10 messages, after 500 messages, and at the end of "
        "an 8,000-token response. Times are per word, as measured by the browser. Needs Chromium.",
        "dsdp bench page\ndsdp bench page --words 600 --repeat 5 --json",
    )
    parser.add_argument("--words", type=count(1), default=300, metavar="N", help="words per run (default: %(default)s)")
    parser.add_argument(
        "--repeat", type=count(1), default=3, metavar="N", help="interleaved runs per case (default: %(default)s)"
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.page import bench_page, page_text

    report = run_trio(bench_page, args.words, args.repeat)
    print_report(args, report, page_text)
    return 0
