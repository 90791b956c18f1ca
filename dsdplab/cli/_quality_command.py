"""``dsdp bench quality``: the accuracy loss from quantized weights."""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from typing import Any

from dsdplab.cli._report import print_report
from dsdplab.cli.engines_command import names
from reference_nodes.cli.options import add_command, add_json, count

FORMATS = "q4,Q4_0,Q4_K_M"


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "quality",
        run,
        "KL divergence of :q4 from the full weights, against llama.cpp's formats",
        "Run a text through a model with its full weights and with each quantized format, and compare the "
        "next-token distributions. llama.cpp's formats need llama-quantize on PATH. The reference distributions take 2 "
        "bytes on disk per position and vocabulary entry: 1 GB with the defaults.",
        "dsdp bench quality\ndsdp bench quality --model smollm2-1.7b --cache kl --formats q4 --json",
    )
    parser.add_argument(
        "--model", "-m", default="smollm2-360m", metavar="MODEL", help="unquantized model (default: %(default)s)"
    )
    parser.add_argument("--text", type=Path, metavar="FILE", help="text to evaluate (default: Python's help() topics)")
    parser.add_argument(
        "--positions", type=count(1), default=10_000, metavar="N", help="tokens to compare (default: %(default)s)"
    )
    parser.add_argument(
        "--formats",
        type=names,
        default=names(FORMATS),
        metavar="NAME,...",
        help=f"formats to compare: q4, or any llama-quantize type (default: {FORMATS})",
    )
    parser.add_argument("--cache", type=Path, metavar="DIR", help="keep the reference and GGUF files for later runs")
    parser.add_argument("--threads", type=count(1), metavar="N", help="number of CPU threads (default: one per core)")
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench._quality import bench_quality, default_text, quality_text
    from dsdpmodels.files._text import read_text
    from reference_nodes.cli.fetching import ensure_model

    files, text = ensure_model(args.model), read_text(args.text) if args.text else default_text()
    with tempfile.TemporaryDirectory(prefix="dsdp-quality-") as scratch:
        found = bench_quality(files, text, args.positions, args.formats, args.cache or Path(scratch), args.threads)
    print_report(args, found, quality_text)
    return 0
