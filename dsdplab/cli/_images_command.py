"""``dsdp bench images``: questions about pictures, beside llama.cpp's server."""

from __future__ import annotations

import argparse
import shutil
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.cli.runner import run_trio
from reference_nodes.errors import UsageError

MODEL = "HuggingFaceTB/SmolVLM-500M-Instruct"
MAX_PROMPT_DIFFERENCE = 4
"""Tokens by which the servers' framing of an image may differ."""


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "images",
        run,
        "questions about pictures, beside llama.cpp's server",
        "Export SmolVLM as a Q8_0 GGUF file with an F16 mmproj file, and serve them with `dsdp up` and llama-server on "
        "the same cores, without a draft model. The servers take turns to describe a new picture of three tiles, and "
        f"answer a follow-up. Exit code 1 if their prompts differ by more than {MAX_PROMPT_DIFFERENCE} tokens.",
        "dsdp bench images\ndsdp bench images --folder --pictures 8 --json",
    )
    option = parser.add_argument
    option("--model", "-m", default=MODEL, metavar="MODEL", help="a SmolVLM folder (default: %(default)s)")
    option("--llama-server", metavar="PROGRAM", help="the baseline (default: the build in the gguf extra)")
    option("--pictures", type=count(1), default=4, metavar="N", help="pictures per server (default: %(default)s)")
    option("--max-tokens", type=count(8), default=128, metavar="N", help="response length (default: %(default)s)")
    option("--folder", action="store_true", help="also serve the folder itself, with the PyTorch encoder")
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench._images import bench_images, images_text
    from dsdpmodels.files.models_store import locate
    from reference_nodes.text.models.fetching import ensure_model

    program = args.llama_server
    if program and not shutil.which(program):
        raise UsageError(f"{program} was not found; omit --llama-server to use the pinned build")
    ensure_model(args.model)
    report = run_trio(bench_images, locate(args.model), program, args.pictures, args.max_tokens, args.folder)
    print_report(args, report, images_text)
    counts = [row["prompt_tokens"] for row in report["results"]]
    return int(max(counts) - min(counts) > MAX_PROMPT_DIFFERENCE)
