"""``dsdp bench prefill``: time to first token for a long prompt, on one machine and with pipelined prefill."""

from __future__ import annotations

import argparse
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.display.progress import say
from reference_nodes.errors import UsageError


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "prefill",
        run,
        "time to first token, with and without distributed prefill",
        "Prefill a prompt on one verifier, then with stages that hold layers as in `dsdp up --assist-prefill`, then "
        "with one stage killed halfway. The real models take turns in this process, and each machine's clock advances "
        "by the time its own work took. The links are simulated. Exit code 1 unless the logits are bit-identical.",
        "dsdp bench prefill\ndsdp bench prefill --model smollm2-1.7b --tokens 4096 --machines 2 --json",
    )
    parser.add_argument("--model", "-m", metavar="MODEL", help="target model (default: smollm2)")
    parser.add_argument(
        "--tokens", type=count(16), default=2048, metavar="N", help="prompt length in tokens (default: %(default)s)"
    )
    parser.add_argument("--machines", type=count(1, 5), metavar="N", help="measure 1 to N machines (default: 3)")
    parser.add_argument(
        "--megabits", type=count(1), default=1000, metavar="N", help="link bandwidth in Mbit/s (default: %(default)s)"
    )
    parser.add_argument(
        "--live",
        type=count(1),
        nargs="?",
        const=2,
        metavar="ROUNDS",
        help="instead, time two real nodes on an emulated link, twice by default; needs Linux and root. Without "
        "--model, measure gemma-3-4b, qwen3.5-4b and gpt-oss-20b, with a few layers of random weights",
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench._prefill import bench_prefill, prefill_text
    from reference_nodes.text.models.fetching import ensure_model

    if args.live:
        return _run_live(args)
    model = args.model or "smollm2"
    ensure_model(model)
    report = bench_prefill(model, args.tokens, args.machines or 3, args.megabits / 1e3, say)
    print_report(args, report, prefill_text)
    return 0 if report["identical"] else 1


def _run_live(args: argparse.Namespace) -> int:
    from dsdplab.bench._prefill_live import RANDOM_MODELS, bench_live_prefill, live_prefill_text

    if args.machines not in (None, 2):
        raise UsageError("--live compares two machines with one; omit --machines")
    report = bench_live_prefill([args.model] if args.model else [*RANDOM_MODELS], args.tokens, args.megabits, args.live)
    print_report(args, report, live_prefill_text)
    return 0 if report["identical"] else 1
