"""``dsdp bench phone``: how fast a browser's tab drafts, and what that brings to a slow target."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

from dsdplab.cli._report import print_report
from dsdplab.cli.fidelity_command import delays
from reference_nodes.cli.options import add_command, add_json, count, read_prompts
from reference_nodes.cli.output import Progress, say

RTTS = (5.0, 40.0, 100.0)


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "phone",
        run,
        "drafting speed in a browser, and the resulting speedup",
        "Times the page's draft engine in a headless Chromium beside the native engine. Replays the target's answers "
        "to everyday questions on a simulated clock, with that tab as a guest at several round trips, without and "
        "with a drafter of the server's own. Then the tab drafts for a real node. Exit code 1 if a text is not that of "
        "the target alone, or no draft of the tab was accepted. Needs Chromium.",
        "dsdp bench phone\ndsdp bench phone --model smollm2-360m --max-prompts 4 --max-tokens 32 --json",
    )
    parser.add_argument("--model", "-m", default="smollm2-1.7b", metavar="MODEL", help="target (default: %(default)s)")
    parser.add_argument(
        "--draft-model",
        default="smollm2:q4",
        metavar="MODEL",
        help="of the tab and of the server's own drafter, in four bits (default: %(default)s)",
    )
    parser.add_argument(
        "--prompts",
        type=Path,
        metavar="FILE.jsonl",
        help='one {"prompt": "..."} a line, and a "class" if you like (default: up to 12 everyday questions)',
    )
    parser.add_argument("--max-prompts", type=count(0), default=8, metavar="N", help="0: all (default: %(default)s)")
    parser.add_argument(
        "--max-tokens", type=count(2), default=64, metavar="N", help="of each answer (default: %(default)s)"
    )
    parser.add_argument(
        "--rtt", type=delays, nargs="+", metavar="MS", help="round trips between server and tab (default: 5 40 100)"
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench._phone import Plan, bench_phone
    from dsdplab.bench._phone.questions import EVERYDAY
    from dsdplab.bench._phone.report import faults, phone_text
    from dsdplab.bench.chromium import needed
    from reference_nodes._display.fetching import ensure_model

    chromium = needed()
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
