"""``dsdp bench vllm``: the effect of DSDP drafts on vLLM. Needs an environment with vLLM installed."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

from dsdplab.cli import speed_command
from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count, counts

PROMPTS = 6
TOKENS = 64


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "vllm",
        run,
        "vLLM's speed with DSDP drafts, prompt lookup or neither",
        "Run each prompt on four engines of vLLM's CPU build. Reports whether drafts change the output (greedy and "
        "sampled), target steps per token, and speed. First, measures how long an engine step waits for the plugin, "
        "with many simulated requests. Needs an environment with vLLM: create it with `make vllm`. Exit code 1 if any "
        "stream differs.",
        "dsdp bench vllm --json\ndsdp bench vllm --drafters ngram --max-prompts 2 --max-tokens 32",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target model (default: %(default)s)")
    parser.add_argument(
        "--drafters", default="smollm2:q4", metavar="N|NAMES", help="draft models (default: %(default)s)"
    )
    parser.add_argument(
        "--prompts",
        type=Path,
        metavar="FILE.jsonl",
        help='file with one {"prompt": "..."} per line (default: prompts from GSM8K and HumanEval)',
    )
    parser.add_argument(
        "--max-prompts", type=count(0), metavar="N", help=f"prompts to run, 0 for all (default: {PROMPTS})"
    )
    parser.add_argument(
        "--max-tokens", type=count(1), default=TOKENS, metavar="N", help="max response tokens (default: %(default)s)"
    )
    parser.add_argument("--drafts", type=count(1, 13), default=6, metavar="K", help="drafts per step (default: 6)")
    parser.add_argument(
        "--temperature", "-t", type=float, default=0.8, metavar="T", help="temperature of sampled runs (default: 0.8)"
    )
    parser.add_argument("--seed", type=count(0), default=1, metavar="S", help="sampling seed (default: %(default)s)")
    parser.add_argument(
        "--requests",
        type=counts,
        default=[1, 16, 64, 256],
        metavar="N,N",
        help="numbers of simulated requests for timing the plugin (default: 1,16,64,256)",
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.vllm_engine import need_vllm

    need_vllm("dsdp bench vllm")
    from dsdplab.bench.vllm import bench_vllm, vllm_text
    from reference_nodes.cli.demo_command import log_directory
    from reference_nodes.text.models.fetching import ensure_model

    prompts = speed_command.load_prompts(args, PROMPTS)
    ensure_model(args.model)
    with log_directory(None) as logs:
        report = bench_vllm(args, prompts, logs)
    print_report(args, report, vllm_text)
    return 0 if report["identical_fraction"] == 1.0 else 1
