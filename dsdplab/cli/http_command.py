"""``dsdp bench http``: the overhead of the HTTP API and concurrent chats, or a comparison of running servers."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from dsdplab.cli._report import print_report
from dsdplab.cli.fidelity_command import several as parse_counts
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.cli.runner import run_trio
from reference_nodes.errors import UsageError
from reference_nodes.text.prompt_files import read_prompts

WORKLOADS = ("chat", "sampled", "document", "users")
LOCAL_OPTIONS = ("model", "drafters", "pairs", "chats", "questions", "no_llamacpp", "llamacpp_threads")
"""Options that apply only when the benchmark starts its own servers."""


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "http",
        run,
        "HTTP overhead, or a comparison of running servers",
        "Run each prompt through the native client and through HTTP, and compare the fastest run of each. "
        "Then run 1, 8 and 32 concurrent chats against the cluster, and against llama.cpp's server with the same "
        "weights and CPUs. With URLs, compare those running servers on whole requests instead.",
        "dsdp bench http --json\ndsdp bench http --chats 1,4 --drafters 0 --no-llamacpp",
    )
    parser.add_argument(
        "servers",
        nargs="*",
        metavar="URL",
        help="a running OpenAI-compatible server, as [NAME=]http://HOST:PORT[#MODEL]; the first is the baseline",
    )
    parser.add_argument(
        "--workload",
        action="append",
        choices=(*WORKLOADS, "agent"),
        help="with URLs: run only this; repeatable (default: all but agent). Without URLs, agent measures the disk "
        "cache of --model, with 2 x --repeat pairs of cold responses",
    )
    parser.add_argument("--system", metavar="TEXT", help="with URLs: a system message, such as /no_think")
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target model (default: %(default)s)")
    parser.add_argument(
        "--drafters",
        default="1",
        metavar="N|NAMES",
        help="draft model names, or how many of the default ones to use; 0 for none (default: %(default)s)",
    )
    parser.add_argument(
        "--prompts", type=Path, metavar="FILE.jsonl", help='one {"prompt": "..."} per line (default: 3 short prompts)'
    )
    parser.add_argument(
        "--max-tokens", type=count(1), default=32, metavar="N", help="max tokens per response (default: %(default)s)"
    )
    parser.add_argument(
        "--pairs", type=count(1), default=25, metavar="N", help="native and HTTP runs per prompt (default: %(default)s)"
    )
    parser.add_argument(
        "--chats", type=parse_counts, default=(1, 8, 32), metavar="N,N,...", help="concurrent chats (default: 1,8,32)"
    )
    parser.add_argument(
        "--questions", type=count(1), default=1, metavar="N", help="requests per chat (default: %(default)s)"
    )
    parser.add_argument(
        "--repeat",
        type=count(1),
        default=2,
        metavar="N",
        help="runs per load; reports the fastest, or with URLs the mean (default: 2)",
    )
    parser.add_argument("--no-llamacpp", action="store_true", help="skip the comparison with llama.cpp")
    parser.add_argument(
        "--llamacpp-threads", type=count(1, 1025), metavar="N", help="threads for llama.cpp (default: one per CPU)"
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.failover import PROMPTS as USUAL
    from dsdplab.bench.http import bench_http, http_text
    from reference_nodes.cli.demo_command import log_directory
    from reference_nodes.text.models.fetching import ensure_model

    prompts = read_prompts(args.prompts) if args.prompts else list(USUAL)
    if args.servers:
        return _compare(args, [prompt.text for prompt in prompts])
    if args.workload == ["agent"] and args.system is None:
        return _disk_tier(args)
    if args.workload or args.system is not None:
        raise UsageError("--workload and --system require the URLs of running servers")
    ensure_model(args.model)
    with log_directory(None) as logs:
        report = run_trio(bench_http, args, prompts, logs)
    print_report(args, report, http_text)
    return 0


def _disk_tier(args: argparse.Namespace) -> int:
    from dsdplab.bench._disk_tier import bench_disk_tier, disk_tier_text
    from reference_nodes.cli.demo_command import log_directory
    from reference_nodes.text.models.fetching import ensure_model

    _refuse(args, [*LOCAL_OPTIONS[1:], "prompts"], "the agent workload; omit it")
    ensure_model(args.model)
    with log_directory(None) as logs:
        report = run_trio(bench_disk_tier, args.model, args.max_tokens, 2 * args.repeat, logs)
    print_report(args, report, disk_tier_text)
    return 0


def _refuse(args: argparse.Namespace, options: Sequence[str], reason: str) -> None:
    for name in options:
        if getattr(args, name) != args.parser.get_default(name):
            raise UsageError(f"--{name.replace('_', '-')} does not apply to {reason}")


def _compare(args: argparse.Namespace, prompts: list[str]) -> int:
    from dsdplab.bench._servers import compare_servers, parse_server, servers_text

    _refuse(args, LOCAL_OPTIONS, "running servers; omit it or the URLs")
    servers = [parse_server(text) for text in args.servers]
    workloads = args.workload or WORKLOADS
    report = run_trio(compare_servers, servers, workloads, prompts, args.max_tokens, args.repeat, args.system)
    print_report(args, report, servers_text)
    return 0
