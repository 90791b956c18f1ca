"""``dsdp bench takeover``: how long a stream pauses when its verifier dies or leaves."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count, counts
from reference_nodes.cli.runner import run_trio

HOW, COMMIT = ("kill", "drain", "rebalance"), ("solo", "quorum")


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "takeover",
        run,
        "recovery: stream pause when a verifier fails, drains or is overloaded",
        "A leader and a verifier that another one joins, on loopback over TLS. In mid-stream the verifier at work is "
        "killed (kill -9) or drained (`dsdp drain`), or the leader moves the session, as others keep that one busy. "
        "The other one goes on: with a follower, which had read along, or without. Reports the pause, and tokens lost, "
        "repeated and changed against the target alone. Exit code 1 if there are any. With tm-1@FORWARD,ROW,POSITION "
        "the target takes so many milliseconds for a forward, each further row and each position of a prompt, and no "
        "processor time: several clusters can run side by side.",
        "dsdp bench takeover --json\ndsdp bench takeover --how kill --context 2000 --followers 0,1 --runs 10\n"
        "dsdp bench takeover --model tm-1@14,2,2.5 --context 200,2000,6000 --runs 30 --jobs 4",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target (default: %(default)s)")
    parser.add_argument(
        "--how", type=_some(HOW), default=HOW, metavar="HOW", help="kill, drain, rebalance (default: all)"
    )
    parser.add_argument(
        "--context", type=counts, default=[200, 2000], metavar="N,N", help="tokens of the prompt (default: 200,2000)"
    )
    parser.add_argument("--followers", type=_numbers, default=(0, 1), metavar="N,N", help="(default: 0,1)")
    parser.add_argument(
        "--commit", type=_some(COMMIT), default=COMMIT, metavar="PROFILE", help="solo, quorum (default: both)"
    )
    parser.add_argument("--runs", type=count(1), default=3, metavar="N", help="of each (default: %(default)s)")
    parser.add_argument(
        "--jobs", type=count(1), default=1, metavar="N", help="clusters side by side (default: %(default)s)"
    )
    add_json(parser)


def _some(known: tuple[str, ...]) -> Callable[[str], tuple[str, ...]]:
    """An argparse type: some of these words, with commas between them."""

    def parse(text: str) -> tuple[str, ...]:
        words = tuple(text.split(","))
        wrong = [word for word in words if word not in known]
        if wrong:
            raise argparse.ArgumentTypeError(f"{wrong[0]!r} is none of {', '.join(known)}")
        return words

    return parse


def _numbers(text: str) -> tuple[int, ...]:
    return tuple(count(0, 3)(part) for part in text.split(","))


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.takeover import bench_takeover, takeover_text
    from reference_nodes.cli.demo_command import ensure_model, log_directory

    ensure_model(args.model)
    with log_directory(None) as logs:
        report = run_trio(bench_takeover, args, logs)
    print_report(args, report, takeover_text)
    return 1 if any(cell[key] for cell in report["cells"] for key in ("lost", "repeated", "changed", "failures")) else 0
