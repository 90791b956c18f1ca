"""``dsdp bench models``: which model families each engine supports, and how accurately."""

from __future__ import annotations

import argparse
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_compute, add_json, compute_of, count
from reference_nodes.errors import UsageError


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "models",
        run,
        "correctness of each model family in each engine",
        "Run SmolLM2 and small generated models of 13 families through each engine that supports them. Compare the "
        "most likely next tokens with those of transformers in float32. Then check that four concurrent sessions with "
        "draft trees get the same logits, bit for bit, as when run alone. Prints a Markdown table. Exit code 1 if they "
        "differ in an engine that claims batch invariance.",
        "dsdp bench models\n"
        "dsdp bench models --only qwen3,gemma3_text --engine torch --json\n"
        "dsdp bench models --device cuda",
    )
    parser.add_argument("--only", metavar="NAME,...", help="run only these: transformers model types, or smollm2")
    parser.add_argument(
        "--tokens", type=count(2, 256), default=24, metavar="N", help="tokens per session (default: %(default)s)"
    )
    add_compute(parser)
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.models import NAMES, bench_models, models_text

    names = tuple(args.only.split(",")) if args.only else NAMES
    if unknown := [name for name in names if name not in NAMES]:
        raise UsageError(f"--only {','.join(unknown)}: choose from {', '.join(NAMES)}")
    found = bench_models(names, args.tokens, compute_of(args))
    print_report(args, found, models_text)
    broken = [item for item in found["models"] if item["promised"] and item["identical"] < item["positions"]]
    return 1 if broken else 0
