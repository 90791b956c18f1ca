"""``dsdp bench receipts``: can answers be checked, and what does that take?"""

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
        "24 answers with receipts, greedy, at T = 0.8 and with schemas: with chains, with trees, and while a verifier "
        "dies. Each is decoded once more by the target alone and checked, in turn. Then one thing at a time is changed "
        "in them: a token, one that a verifier lies about and signs, the seed, a parameter, a weight. Exit "
        "code 1 unless all check and every change is found.",
        "dsdp bench receipts --json\n"
        "dsdp bench receipts --alone --answers 3 --tries 0 --model HuggingFaceTB/SmolLM2-1.7B-Instruct",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target (default: %(default)s)")
    parser.add_argument(
        "--drafters", default="1", metavar="N|NAMES", help="draft models (default: %(default)s of the usual ones)"
    )
    parser.add_argument("--answers", type=count(1), default=24, metavar="N", help="about as many (default: 24)")
    parser.add_argument(
        "--max-tokens", type=count(1), default=192, metavar="N", help="of each answer (default: %(default)s)"
    )
    parser.add_argument("--tries", type=count(0), default=200, metavar="N", help="changes (default: %(default)s)")
    parser.add_argument("--alone", action="store_true", help="no cluster: what the target says in this process")
    parser.add_argument("--seed", type=count(0), default=1, metavar="S", help="of noise and changes (default: 1)")
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.receipts import bench_receipts, receipts_text
    from reference_nodes.cli.demo_command import ensure_model, log_directory

    ensure_model(args.model)
    with log_directory(None) as logs:
        report = run_trio(bench_receipts, args, logs)
    print_report(args, report, receipts_text)
    missed = any(counts["found"] < counts["tried"] for counts in report["tries"].values())
    return 1 if missed or report["same_fraction"] < 1 else 0
