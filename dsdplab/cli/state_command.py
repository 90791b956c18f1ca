"""``dsdp bench state``: what it takes to go on with a session at another verifier."""

from __future__ import annotations

import argparse
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count, counts


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "state",
        run,
        "recovery: KV cache transfer against a new prefill",
        "A session changes its verifier. The new one prefills its text, fetches the old one's KV cache, or does "
        "both from either end. Computing, encryption and the nodes' own work take the time that they take here; the "
        "link between the two is made up. Reports seconds until the next token, bytes of state, and how many rows of "
        "logits have the same bits afterwards. Then, seconds to the first token of a question whose system prompt was "
        "read for another session: here, or at another verifier. Exit code 1 unless all logits are equal.",
        "dsdp bench state --json\ndsdp bench state --context 500,2000,6000 --gigabits 0.1,1,10 --runs 5",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target (default: %(default)s)")
    parser.add_argument("--context", type=counts, default=[2000], metavar="N,N", help="tokens (default: 2000)")
    parser.add_argument(
        "--gigabits", type=_rates, default=[0.1, 1.0, 10.0], metavar="R,R", help="a second (default: 0.1,1,10)"
    )
    parser.add_argument("--runs", type=count(1), default=3, metavar="N", help="of each (default: %(default)s)")
    add_json(parser)


def _rates(text: str) -> list[float]:
    """An argparse type: positive numbers with commas between them."""
    try:
        found = [float(part) for part in text.split(",")]
    except ValueError:
        found = []
    if not found or not all(0 < rate < float("inf") for rate in found):
        raise argparse.ArgumentTypeError(f"{text!r} is no list of rates above 0, such as 0.1,1,10")
    return found


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.state import bench_state, state_text
    from reference_nodes.cli.demo_command import ensure_model

    ensure_model(args.model)
    report = bench_state(args)
    print_report(args, report, state_text)
    return 0 if report["logits_equal"] == 1.0 else 1
