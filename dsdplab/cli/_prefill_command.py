"""``dsdp bench prefill``: time to first token for a long prompt, on one machine and with pipelined prefill."""

from __future__ import annotations

import argparse
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.cli.output import say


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
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target model (default: %(default)s)")
    parser.add_argument(
        "--tokens", type=count(16), default=2048, metavar="N", help="prompt length in tokens (default: %(default)s)"
    )
    parser.add_argument(
        "--machines", type=count(1, 5), default=3, metavar="N", help="measure 1 to N machines (default: %(default)s)"
    )
    parser.add_argument(
        "--megabits", type=count(1), default=1000, metavar="N", help="link bandwidth in Mbit/s (default: %(default)s)"
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench._prefill import bench_prefill, prefill_text
    from reference_nodes._display.fetching import ensure_model

    ensure_model(args.model)
    report = bench_prefill(args.model, args.tokens, args.machines, args.megabits / 1e3, say)
    print_report(args, report, prefill_text)
    return 0 if report["identical"] else 1
