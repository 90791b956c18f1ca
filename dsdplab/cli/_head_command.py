"""``dsdp bench head``: the speedup from a model's draft head, compared with llama.cpp's server."""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.errors import UsageError


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "head",
        run,
        "speedup from a model's draft head, against llama.cpp",
        "Decode with a GGUF file that has a draft head (multi-token prediction): in DSDP without drafts, with the "
        "head, and with head and drafter; and in llama.cpp's server without and with the head. Without --model, the "
        "weights are random and the head is built to be right 75% of the time. That takes about five minutes and 8 GB "
        "of memory.",
        "dsdp bench head\ndsdp bench head --model my-model.gguf --draft-model ngram --json",
    )
    parser.add_argument("--model", "-m", metavar="MODEL", help="target GGUF file (default: one with random weights)")
    parser.add_argument(
        "--draft-model", metavar="MODEL", help="draft model to use with the head (default: none if --model is given)"
    )
    parser.add_argument(
        "--threads", type=count(1, 1 << 12), metavar="N", help="threads per target (default: one per performance core)"
    )
    parser.add_argument("--rounds", type=count(1, 10), default=5, metavar="N", help="responses per setup (default: 5)")
    parser.add_argument(
        "--max-tokens", "-n", type=count(8, 512), default=64, metavar="N", help="max tokens per response (default: 64)"
    )
    parser.add_argument(
        "--cost",
        nargs="?",
        const="Q4_0",
        choices=("Q4_0", "Q8_0", "BF16"),
        help="instead, time the drafts of a Gemma 4 E4B assistant of this type (default: Q4_0) against its target's "
        "passes, with random weights; needs 10 GB of disk space",
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    import trio

    from dsdplab.bench._head import bench_head, head_text
    from dsdplab.bench._head_cost import bench_head_cost, head_cost_text
    from dsdpmodels.cores import usual_threads

    threads = args.threads or usual_threads()
    if args.cost:
        if args.model or args.draft_model:
            raise UsageError("--cost generates its own models; omit --model and --draft-model")
        print_report(args, bench_head_cost(threads, args.max_tokens, args.cost), head_cost_text)
        return 0
    with tempfile.TemporaryDirectory(prefix="dsdp-logs-") as logs:
        sizes = threads, args.rounds, args.max_tokens
        found = trio.run(bench_head, args.model, args.draft_model, *sizes, Path(logs))
    print_report(args, found, head_text)
    return 0 if found["identical"] else 1
