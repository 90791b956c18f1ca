"""``dsdp bench takeover``: how long a stream pauses when its verifier dies or leaves."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count, counts
from reference_nodes.cli.runner import run_trio

HOW, COMMIT = ("kill", "drain", "rebalance"), ("solo", "quorum")  # choices for --how and --commit


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "takeover",
        run,
        "recovery: stream pause when a verifier fails, drains or is overloaded",
        "Start a leader and two verifiers, on loopback over TLS. Mid-stream, the active verifier is killed (kill -9), "
        "drained (`dsdp drain`), or overloaded so that the leader moves the session. The other verifier takes over, "
        "either cold or as a follower (a hot standby that keeps the KV cache). Reports the pause, and tokens lost, "
        "repeated or changed compared with the target alone. Exit code 1 if there are any. With "
        "tm-1@FORWARD,ROW,POSITION the target sleeps that many milliseconds per forward pass, additional row and "
        "prompt token, and uses no CPU, so several clusters can run in parallel.",
        "dsdp bench takeover --json\ndsdp bench takeover --how kill --context 2000 --followers 0,1 --runs 10\n"
        "dsdp bench takeover --model tm-1@14,2,2.5 --context 200,2000,6000 --runs 30 --jobs 4",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target model (default: %(default)s)")
    parser.add_argument(
        "--how",
        type=_subset_of(HOW),
        default=HOW,
        metavar="HOW",
        help="causes: any of kill,drain,rebalance (default: all)",
    )
    parser.add_argument(
        "--context", type=counts, default=[200, 2000], metavar="N,N", help="prompt tokens (default: 200,2000)"
    )
    parser.add_argument(
        "--followers", type=_follower_counts, default=(0, 1), metavar="N,N", help="hot standby verifiers (default: 0,1)"
    )
    parser.add_argument(
        "--commit",
        type=_subset_of(COMMIT),
        default=COMMIT,
        metavar="PROFILE",
        help="solo or quorum commit (default: both)",
    )
    parser.add_argument("--runs", type=count(1), default=3, metavar="N", help="runs per case (default: %(default)s)")
    parser.add_argument(
        "--jobs", type=count(1), default=1, metavar="N", help="clusters to run in parallel (default: %(default)s)"
    )
    add_json(parser)


def _subset_of(known: tuple[str, ...]) -> Callable[[str], tuple[str, ...]]:
    """Return an argparse type that parses a comma-separated subset of ``known``."""

    def parse(text: str) -> tuple[str, ...]:
        words = tuple(text.split(","))
        wrong = [word for word in words if word not in known]
        if wrong:
            raise argparse.ArgumentTypeError(f"{wrong[0]!r} is not one of {', '.join(known)}")
        return words

    return parse


def _follower_counts(text: str) -> tuple[int, ...]:
    return tuple(count(0, 3)(part) for part in text.split(","))


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.takeover import bench_takeover, takeover_text
    from reference_nodes.cli.demo_command import log_directory
    from reference_nodes.text.models.fetching import ensure_model

    ensure_model(args.model)
    with log_directory(None) as logs:
        report = run_trio(bench_takeover, args, logs)
    print_report(args, report, takeover_text)
    return 1 if any(cell[key] for cell in report["cells"] for key in ("lost", "repeated", "changed", "failures")) else 0
