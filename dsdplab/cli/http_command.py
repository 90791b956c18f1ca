"""``dsdp bench http``: what HTTP costs, and how many chats a cluster serves at once."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

from dsdplab.cli._report import print_report
from dsdplab.cli.fidelity_command import several
from reference_nodes.cli.options import add_command, add_json, count, read_prompts
from reference_nodes.cli.runner import run_trio


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "http",
        run,
        "HTTP overhead and concurrent chats, against llama.cpp",
        "Each prompt goes through the native client and through HTTP, in turn; of each way the fastest run counts. "
        "Then 1, 8 and 32 people chat at once with the cluster and with llama.cpp's server, which has the same "
        "weights and the same processors.",
        "dsdp bench http --json\ndsdp bench http --chats 1,4 --drafters 0 --no-llamacpp",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target (default: %(default)s)")
    parser.add_argument(
        "--drafters", default="1", metavar="N|NAMES", help="draft models, 0 for none (default: %(default)s)"
    )
    parser.add_argument(
        "--prompts", type=Path, metavar="FILE.jsonl", help='one {"prompt": "..."} a line (default: three short ones)'
    )
    parser.add_argument(
        "--max-tokens", type=count(1), default=32, metavar="N", help="of each answer (default: %(default)s)"
    )
    parser.add_argument(
        "--pairs", type=count(1), default=25, metavar="N", help="runs of each prompt, both ways (default: %(default)s)"
    )
    parser.add_argument(
        "--chats", type=several, default=(1, 8, 32), metavar="N,N,...", help="people at once (default: 1,8,32)"
    )
    parser.add_argument(
        "--questions", type=count(1), default=1, metavar="N", help="that each of them asks (default: %(default)s)"
    )
    parser.add_argument(
        "--repeat", type=count(1), default=2, metavar="N", help="runs of each load; the fastest counts (default: 2)"
    )
    parser.add_argument("--no-llamacpp", action="store_true", help="leave llama.cpp out")
    parser.add_argument("--llamacpp-threads", type=count(1, 1025), metavar="N", help="default: one for each processor")
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.failover import PROMPTS as USUAL
    from dsdplab.bench.http import bench_http, http_text
    from reference_nodes.cli.demo_command import ensure_model, log_directory

    prompts = read_prompts(args.prompts) if args.prompts else list(USUAL)
    ensure_model(args.model)
    with log_directory(None) as logs:
        report = run_trio(bench_http, args, prompts, logs)
    print_report(args, report, http_text)
    return 0
