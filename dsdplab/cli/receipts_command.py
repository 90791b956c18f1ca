"""``dsdp bench receipts``: the time to verify a receipt, and whether tampering is detected."""

from __future__ import annotations

import argparse
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.cli.runner import run_trio


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "receipts",
        run,
        "receipt verification time and tamper detection",
        "Generate 24 responses with receipts (greedy, at T = 0.8 and with schemas), using chains, using trees, and "
        "while a verifier dies. Time decoding each again with the target alone, and checking its receipt. Then tamper "
        "with one thing at a time: a token, a wrong token signed by a lying verifier, the seed, a parameter or a "
        "weight. Exit code 1 unless every receipt passes and every change is detected.",
        "dsdp bench receipts --json\n"
        "dsdp bench receipts --alone --answers 3 --tries 0 --model HuggingFaceTB/SmolLM2-1.7B-Instruct",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target model (default: %(default)s)")
    parser.add_argument(
        "--drafters",
        default="1",
        metavar="N|NAMES",
        help="draft model names, or how many of the default ones to use (default: %(default)s)",
    )
    parser.add_argument(
        "--answers", type=count(1), default=24, metavar="N", help="approximate number of responses (default: 24)"
    )
    parser.add_argument(
        "--max-tokens", type=count(1), default=192, metavar="N", help="max tokens per response (default: %(default)s)"
    )
    parser.add_argument(
        "--tries", type=count(0), default=200, metavar="N", help="tampering attempts (default: %(default)s)"
    )
    parser.add_argument("--alone", action="store_true", help="run the target in this process, without a cluster")
    parser.add_argument(
        "--seed", type=count(0), default=1, metavar="S", help="seed for sampling and tampering (default: 1)"
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.receipts import bench_receipts, receipts_text
    from reference_nodes.cli.demo_command import log_directory
    from reference_nodes.text.models.fetching import ensure_model

    ensure_model(args.model)
    with log_directory(None) as logs:
        report = run_trio(bench_receipts, args, logs)
    print_report(args, report, receipts_text)
    missed = any(counts["found"] < counts["tried"] for counts in report["tries"].values())
    return 1 if missed or report["same_fraction"] < 1 else 0
