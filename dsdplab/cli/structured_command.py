"""``dsdp bench structured``: do answers fit their schemas, and is that quick?"""

from __future__ import annotations

import argparse
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.cli.runner import run_trio


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "structured",
        run,
        "correctness and speed of structured output and tool calls",
        "24 requests, greedy and at T = 0.8: schemas of the public JSON Schema test suite, facts out of a text, calls "
        "of tools. Each is answered without drafters, with chains, with trees, and while a verifier dies, and is held "
        "against the target alone, which says one token for each forward. Beside it: llama.cpp's server with the same "
        "weights and schemas. Exit code 1 if an answer does not fit or a stream differs.",
        "dsdp bench structured --json\ndsdp bench structured --model HuggingFaceTB/SmolLM2-360M-Instruct",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target (default: %(default)s)")
    parser.add_argument(
        "--drafters", default="1", metavar="N|NAMES", help="draft models (default: %(default)s of the usual ones)"
    )
    parser.add_argument(
        "--max-tokens", type=count(1), default=250, metavar="N", help="of each answer (default: %(default)s)"
    )
    parser.add_argument(
        "--requests", type=count(1), default=24, metavar="N", help="about as many of them (default: %(default)s)"
    )
    parser.add_argument("--seed", type=count(0), default=1, metavar="S", help="of the noise (default: %(default)s)")
    parser.add_argument("--no-llamacpp", action="store_true", help="leave llama.cpp out")
    parser.add_argument(
        "--threads",
        type=count(1, 1025),
        default=2,
        metavar="N",
        help="of llama.cpp, and of the target where no draft model shares its cores (default: %(default)s)",
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.structured import bench_structured, structured_text
    from reference_nodes.cli.demo_command import ensure_model, log_directory

    ensure_model(args.model)
    with log_directory(None) as logs:
        report = run_trio(bench_structured, args, logs)
    print_report(args, report, structured_text)
    return 0 if report["valid_fraction"] == report["identical_fraction"] == 1.0 else 1
