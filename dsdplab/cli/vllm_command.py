"""``dsdp bench vllm``: what the cluster's drafts do for vLLM. Runs where vLLM is installed."""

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
        "Four engines of vLLM's CPU build take turns, prompt by prompt: is the text the same with drafts, greedy and "
        "at a temperature, how many steps does the target need for a token, and how fast is it? Before that, what a "
        "step of the engine waits for the plugin, with many pretended requests. Needs an environment with vLLM: "
        "`make vllm` makes one. Exit code 1 if any stream differs.",
        "dsdp bench vllm --json\ndsdp bench vllm --drafters ngram --max-prompts 2 --max-tokens 32",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target (default: %(default)s)")
    parser.add_argument(
        "--drafters", default="smollm2:q4", metavar="N|NAMES", help="draft models (default: %(default)s)"
    )
    parser.add_argument(
        "--prompts",
        type=Path,
        metavar="FILE.jsonl",
        help='one {"prompt": "..."} a line (default: questions of GSM8K and HumanEval)',
    )
    parser.add_argument("--max-prompts", type=count(0), metavar="N", help=f"0: all (default: {PROMPTS})")
    parser.add_argument(
        "--max-tokens", type=count(1), default=TOKENS, metavar="N", help="of each answer (default: %(default)s)"
    )
    parser.add_argument("--drafts", type=count(1, 13), default=6, metavar="K", help="of each step (default: 6)")
    parser.add_argument(
        "--temperature", "-t", type=float, default=0.8, metavar="T", help="of every second answer (default: 0.8)"
    )
    parser.add_argument("--seed", type=count(0), default=1, metavar="S", help="of the noise (default: %(default)s)")
    parser.add_argument(
        "--requests", type=counts, default=[1, 16, 64, 256], metavar="N,N", help="pretended (default: 1,16,64,256)"
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.vllm_engine import need_vllm

    need_vllm("dsdp bench vllm")
    from dsdplab.bench.vllm import bench_vllm, vllm_text
    from reference_nodes.cli.demo_command import ensure_model, log_directory

    prompts = speed_command.asked(args, PROMPTS)
    ensure_model(args.model)
    with log_directory(None) as logs:
        report = bench_vllm(args, prompts, logs)
    print_report(args, report, vllm_text)
    return 0 if report["identical_fraction"] == 1.0 else 1
