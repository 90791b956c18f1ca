"""``dsdp bench split``: a target whose layers are split across machines."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

from dsdplab.bench.spread import spread_text
from dsdplab.cli._arguments import rate
from dsdplab.cli._report import print_report
from dsdplab.cli.fidelity_command import delays
from reference_nodes.cli.options import add_command, add_json, count, counts
from reference_nodes.cli.output import table
from reference_nodes.display.progress import Progress
from reference_nodes.text.default_prompts import questions

LLAMACPP_REPORT_KEYS = ("llamacpp_tokens_per_s", "alone_over_llamacpp", "over_llamacpp")


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "split",
        run,
        "speed, output and memory of a model split across machines",
        "Run a target on one, two and three machines, with and without drafts, at several round-trip times. Machines "
        "are simulated: real models take turns in this process, and each forward pass advances the clock by its "
        "duration. Reports tokens per second, whether the output equals that of the unsplit target without drafts, and "
        "the memory that each machine needs. Exit code 1 if any output differs.",
        "dsdp bench split --json\ndsdp bench split --model smollm2 --parts 1,2 --rtt 0.5,5 --max-prompts 1",
    )
    parser.add_argument(
        "--model", "-m", default="smollm2-1.7b", metavar="MODEL", help="target model (default: %(default)s)"
    )
    parser.add_argument("--drafters", metavar="NAMES", help="draft models (default: the best for a dedicated machine)")
    parser.add_argument(
        "--parts", type=counts, default=[1, 2, 3], metavar="N,N", help="machines to split across (default: 1,2,3)"
    )
    parser.add_argument(
        "--rtt",
        type=delays,
        default=(0.0, 1.0, 5.0, 20.0),
        metavar="MS,MS",
        help="round-trip times in ms (default: 0,1,5,20)",
    )
    parser.add_argument(
        "--gigabits", type=rate, default=1.0, metavar="R", help="link bandwidth in Gbit/s (default: %(default)s)"
    )
    parser.add_argument(
        "--max-prompts", type=count(1), default=2, metavar="N", help="prompts to run (default: %(default)s)"
    )
    parser.add_argument(
        "--max-tokens", type=count(2), default=64, metavar="N", help="max tokens per response (default: %(default)s)"
    )
    parser.add_argument("--no-memory", action="store_true", help="skip reloading each stage to measure its memory")
    parser.add_argument(
        "--lost", type=counts, default=[], metavar="N,N", help="also time recovery if the last machine fails at token N"
    )
    parser.add_argument(
        "--llamacpp",
        type=Path,
        metavar="DIR",
        help="directory with llama-server and rpc-server, built with GGML_RPC=ON: also measure llama.cpp's RPC with "
        "the same weights, splits and round-trip times. This uses wall-clock time, so the machine should be idle",
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench.split import Plan, bench_split
    from reference_nodes.cli.local import check_models, draft_names
    from reference_nodes.draft_models import usual

    # Default to the best draft model for a dedicated machine.
    drafters = usual(args.model, apart=True)[:1] if args.drafters is None else draft_names(args.drafters, args.model)
    check_models(args.model, drafters)
    plan = Plan(
        args.model,
        tuple(drafters),
        tuple(args.parts),
        tuple(dict.fromkeys(args.rtt)),
        args.gigabits,
        args.max_tokens,
        memory=not args.no_memory,
        lost=tuple(args.lost),
        llamacpp=args.llamacpp,
    )
    progress = Progress()
    try:
        report = bench_split(plan, questions(args.max_prompts), progress)
    finally:
        progress.finish()
    print_report(args, report, split_text)
    return 0 if report["identical_fraction"] == 1.0 else 1


def split_text(found: dict[str, Any]) -> str:
    """Format the report as text."""
    rows = [
        (
            cell["parts"],
            f"{cell['rtt_ms']:g} ms",
            spread_text(cell["alone_tokens_per_s"]),
            spread_text(cell["drafted_tokens_per_s"]),
            spread_text(cell["over_whole_drafted"]),
            spread_text(cell["over_whole_alone"]),
            f"{cell['identical']} of {cell['answers']}",
        )
        for cell in found["cells"]
    ]
    head = (
        "machines",
        "RTT",
        "alone, tokens/s",
        "with drafts",
        "over whole with drafts",
        "over whole alone",
        "same text",
    )
    lines = [f"{found['model']}, {found['layers']} layers, drafts of {', '.join(found['draft_models'])}", ""]
    lines.append(table(head, rows))
    baseline = [
        (cell["parts"], f"{cell['rtt_ms']:g} ms", *(spread_text(cell[key]) for key in LLAMACPP_REPORT_KEYS))
        for cell in found["cells"]
        if LLAMACPP_REPORT_KEYS[0] in cell
    ]
    if baseline:
        ratios = ("DSDP over it, both without drafts", "only DSDP with drafts")
        lines += ["", table(("machines", "RTT", "llama.cpp's RPC, tokens/s", *ratios), baseline)]
    memory = [
        (
            f"{each['layers'][0]}-{each['layers'][1] - 1}",
            each["weights_mb"],
            each["memory_mb"],
            each["over_weights"],
            each["peak_mb"],
        )
        for cut in found["memory"]
        for each in cut["machines"]
    ]
    if memory:
        lines += ["", table(("layers", "weights, MB", "memory, MB", "ratio", "with code, at most"), memory)]
    if found["lost"]:
        lost = [(each["parts"], each["tokens"], each["pause_s"], each["usual_s"]) for each in found["lost"]]
        lines += ["", table(("machines", "the last is lost at token", "next token after, s", "usual, s"), lost)]
    return "\n".join(lines)
