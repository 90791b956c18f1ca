"""``dsdp bench weights``: the speed and cost of downloading a model from a peer."""

from __future__ import annotations

import argparse
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "weights",
        run,
        "downloading a model from a peer",
        "Serve a model, and download it into a temporary directory from a second process, over TLS on loopback. "
        "Reports the transfer rate, the extra memory of both ends, and how much a concurrent response slows down.",
        "dsdp bench weights --model smollm2-1.7b",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target model (default: %(default)s)")
    parser.add_argument(
        "--runs", type=count(1), default=4, metavar="N", help="pairs of responses to time (default: %(default)s)"
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench._weights import bench_weights, weights_text
    from reference_nodes.cli.runner import run_trio

    print_report(args, run_trio(bench_weights, args.model, args.runs), weights_text)
    return 0
