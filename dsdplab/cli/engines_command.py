"""``dsdp bench engines``: compare the built-in engine, llama.cpp and PyTorch on the same weights."""

from __future__ import annotations

import argparse
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count

SIZES = "135m,640m"


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "engines",
        run,
        "forward pass latency of each engine, for 1 to 16 rows",
        "Time one session's forward passes in the built-in engine, llama.cpp and PyTorch, on the same weights: first "
        "4-bit (llama.cpp with its fastest settings, without batch invariance), then 16-bit. By default it generates "
        "random models of 135 and 640 million parameters, and takes about five minutes and 6 GB of memory. "
        "Other families than Llama are compared on one GGUF file, in the built-in engine and llama.cpp.",
        "dsdp bench engines\n"
        "dsdp bench engines --models smollm2 --rounds 15 --json\n"
        "dsdp bench engines --models 640m --threads 1,4 --four-bits\n"
        "dsdp bench engines --models qwen3.8-27b,qwen3.6-35b-a3b",
    )
    parser.add_argument(
        "--models",
        "-m",
        type=names,
        default=names(SIZES),
        metavar="MODEL,...",
        help="random models (135m, 640m, or a few layers of a family in dsdplab/bench/README.md, such as gemma-3-4b), "
        f"or any model that the built-in engine supports (default: {SIZES})",
    )
    parser.add_argument(
        "--rounds", type=count(2), default=9, metavar="N", help="timings per measurement (default: %(default)s)"
    )
    parser.add_argument(
        "--threads", type=numbers, default=(), metavar="N,...", help="thread counts (default: 1, and one per core)"
    )
    parser.add_argument("--four-bits", action="store_true", help="measure only 4-bit weights, and skip 16-bit")
    add_json(parser)


def names(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of names, for argparse."""
    found = tuple(filter(None, text.split(",")))
    if not found:
        raise argparse.ArgumentTypeError("give at least one model")
    return found


def numbers(text: str) -> tuple[int, ...]:
    """Parse a comma-separated list of thread counts, for argparse."""
    return tuple(map(count(1, 1 << 12), text.split(",")))


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench._engine_adapters import ENGINES_4BIT, ENGINES_16BIT
    from dsdplab.bench.engines import bench_engines, engines_text

    found = bench_engines(
        args.models, args.rounds, args.threads, (ENGINES_4BIT,) if args.four_bits else (ENGINES_4BIT, ENGINES_16BIT)
    )
    print_report(args, found, engines_text)
    return 0
