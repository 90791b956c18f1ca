"""``dsdp bench state``: the cost of resuming a session on another verifier."""

from __future__ import annotations

import argparse
from typing import Any

from dsdplab.cli._arguments import rate
from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count, counts


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "state",
        run,
        "recovery: KV cache transfer against a new prefill",
        "Move a session to another verifier, which prefills the tokens, transfers the old verifier's KV cache, or does "
        "both from opposite ends. Computation, encryption and node overhead are measured; the link is simulated. "
        "Reports seconds to the next token, bytes transferred, and how many rows of logits are bit-identical. Also "
        "reports time to first token when another session has already prefilled the system prompt, on the same or "
        "another verifier. Exit code 1 unless all logits are equal.",
        "dsdp bench state --json\ndsdp bench state --context 500,2000,6000 --gigabits 0.1,1,10 --runs 5",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target model (default: %(default)s)")
    parser.add_argument(
        "--context", type=counts, default=[2000], metavar="N,N", help="context lengths in tokens (default: 2000)"
    )
    parser.add_argument(
        "--gigabits", type=_rates, default=[0.1, 1.0, 10.0], metavar="R,R", help="link Gbit/s (default: 0.1,1,10)"
    )
    parser.add_argument("--runs", type=count(1), default=3, metavar="N", help="runs per case (default: %(default)s)")
    add_json(parser)


def _rates(text: str) -> list[float]:
    """Parse comma-separated positive numbers, for argparse."""
    return [rate(part) for part in text.split(",")]


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.state import bench_state, state_text
    from reference_nodes.text.models.fetching import ensure_model

    ensure_model(args.model)
    report = bench_state(args)
    print_report(args, report, state_text)
    return 0 if report["logits_equal"] == 1.0 else 1
