"""``dsdp bench structured``: the correctness and speed of structured output."""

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
        "Run 24 requests, greedy and at T = 0.8: schemas from the public JSON Schema test suite, fact extraction and "
        "tool calls. Each runs without drafters, with chains, with trees, and while a verifier dies, and is compared "
        "with the target alone at one token per forward pass. Also runs llama.cpp's server with the same weights and "
        "schemas. Exit code 1 if a response violates its schema or a stream differs.",
        "dsdp bench structured --json\ndsdp bench structured --model HuggingFaceTB/SmolLM2-360M-Instruct",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target model (default: %(default)s)")
    parser.add_argument(
        "--drafters",
        default="1",
        metavar="N|NAMES",
        help="draft model names, or how many of the default ones to use (default: %(default)s)",
    )
    parser.add_argument(
        "--max-tokens", type=count(1), default=250, metavar="N", help="max tokens per response (default: %(default)s)"
    )
    parser.add_argument(
        "--requests", type=count(1), default=24, metavar="N", help="approximate request count (default: %(default)s)"
    )
    parser.add_argument("--seed", type=count(0), default=1, metavar="S", help="sampling seed (default: %(default)s)")
    parser.add_argument("--no-llamacpp", action="store_true", help="skip the comparison with llama.cpp")
    parser.add_argument(
        "--threads",
        type=count(1, 1025),
        default=2,
        metavar="N",
        help="threads for llama.cpp, and for the target unless a draft model shares its cores (default: %(default)s)",
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.structured import bench_structured, structured_text
    from reference_nodes.cli.demo_command import log_directory
    from reference_nodes.text.models.fetching import ensure_model

    ensure_model(args.model)
    with log_directory(None) as logs:
        report = run_trio(bench_structured, args, logs)
    print_report(args, report, structured_text)
    return 0 if report["valid_fraction"] == report["identical_fraction"] == 1.0 else 1
