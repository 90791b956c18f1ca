"""``dsdp bench phone``: how fast a browser tab drafts, and how much that speeds up a slow target."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

from dsdplab.cli._report import print_report
from dsdplab.cli.fidelity_command import delays
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.display.progress import Progress, say
from reference_nodes.text.prompt_files import read_prompts

RTTS = (5.0, 40.0, 100.0)


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "phone",
        run,
        "drafting speed in a browser, and the resulting speedup",
        "Time the web UI's draft engine in headless Chromium against the native engine. Replay the target's responses "
        "to everyday prompts on a simulated clock, with the tab as a guest drafter at several round-trip times, with "
        "and without a drafter on the server. Then let the tab draft for a real node. Exit code 1 if any output "
        "differs from the target's without drafts, or if none of the tab's drafts was accepted. Needs Chromium.",
        "dsdp bench phone\ndsdp bench phone --model smollm2-360m --max-prompts 4 --max-tokens 32 --json",
    )
    parser.add_argument(
        "--model", "-m", default="smollm2-1.7b", metavar="MODEL", help="target model (default: %(default)s)"
    )
    parser.add_argument(
        "--draft-model",
        default="smollm2:q4",
        metavar="MODEL",
        help="draft model for the tab and the server's drafter, run with 4-bit weights (default: %(default)s)",
    )
    parser.add_argument(
        "--prompts",
        type=Path,
        metavar="FILE.jsonl",
        help='file with one {"prompt": "..."} per line; "class" is optional (default: up to 12 everyday prompts)',
    )
    parser.add_argument(
        "--max-prompts", type=count(0), default=8, metavar="N", help="prompts to run, 0 for all (default: %(default)s)"
    )
    parser.add_argument(
        "--max-tokens", type=count(2), default=64, metavar="N", help="max tokens per response (default: %(default)s)"
    )
    parser.add_argument(
        "--rtt", type=delays, nargs="+", metavar="MS", help="round-trip times to the tab, in ms (default: 5 40 100)"
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench._phone import Plan, bench_phone
    from dsdplab.bench._phone.prompts import EVERYDAY
    from dsdplab.bench._phone.report import faults, phone_text
    from dsdplab.bench.chromium import require_chromium
    from reference_nodes.text.models.fetching import ensure_model

    chromium = require_chromium()
    prompts = read_prompts(args.prompts, args.max_prompts) if args.prompts else EVERYDAY[: args.max_prompts or None]
    rtts = tuple(dict.fromkeys(rtt for some in args.rtt for rtt in some)) if args.rtt else RTTS
    ensure_model(args.draft_model, option="--draft-model")
    ensure_model(args.model)
    progress = Progress()
    try:
        report = bench_phone(Plan(args.model, args.draft_model, prompts, args.max_tokens, rtts), chromium, progress)
    finally:
        progress.finish()
    print_report(args, report, phone_text)
    for fault in faults(report["texts"]):
        say(fault)
    return 0 if report["identical"] else 1
