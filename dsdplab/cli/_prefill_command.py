"""``dsdp bench prefill``: the first token behind a long prompt, on one machine and with others that help."""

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
        "A verifier prefills a prompt alone, with stages that hold the layers of `dsdp up --assist-prefill`, and "
        "with one of these killed halfway. The real models take turns in this process, and each machine's clock moves "
        "by what its own work took. The links are simulated. Exit code 1 if the logits differ in a bit.",
        "dsdp bench prefill\ndsdp bench prefill --model smollm2-1.7b --tokens 4096 --machines 2 --json",
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target (default: %(default)s)")
    parser.add_argument(
        "--tokens", type=count(16), default=2048, metavar="N", help="of the prompt (default: %(default)s)"
    )
    parser.add_argument("--machines", type=count(1, 5), default=3, metavar="N", help="at most (default: %(default)s)")
    parser.add_argument(
        "--megabits", type=count(1), default=1000, metavar="N", help="a second, of each link (default: %(default)s)"
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench._prefill import bench_prefill, prefill_text
    from reference_nodes._display.fetching import ensure_model

    ensure_model(args.model)
    report = bench_prefill(args.model, args.tokens, args.machines, args.megabits / 1e3, say)
    print_report(args, report, prefill_text)
    return 0 if report["identical"] else 1
