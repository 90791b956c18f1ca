"""``dsdp bench fidelity``: compare the planning simulator's predictions with real runs."""

from __future__ import annotations

import argparse
import math
from pathlib import Path
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.cli.runner import run_trio
from reference_nodes.errors import UsageError
from reference_nodes.text.default_prompts import DEFAULT_PROMPTS as USUAL
from reference_nodes.text.prompt_files import read_prompts

RTT = (0.0, 10.0, 40.0, 80.0)
SESSIONS = (1, 4)


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "fidelity",
        run,
        "accuracy of the planning simulator against real nodes",
        "Run a target and a drafter as local processes, on loopback with added delay, with one and with four sessions. "
        "Predict the same runs with the `dsdp sim` simulator, from latency profiles, recorded acceptance and a PING. "
        "Report both, and the error of each metric. Profiling and live runs alternate, and each repetition starts new "
        "nodes. Takes about twelve minutes, or two with --quick. With --engine vllm the target is vLLM with the DSDP "
        "plugin, which needs a separate environment: create it with `make vllm`.",
        "dsdp bench fidelity\ndsdp bench fidelity --quick --json\n"
        "dsdp bench fidelity --rtt 0,20 --sessions 1,2 --prompts questions.jsonl --max-prompts 8 --keep results",
    )
    parser.add_argument(
        "--engine", choices=("dsdp", "vllm"), default="dsdp", help="engine that runs the target (default: %(default)s)"
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target model (default: %(default)s)")
    parser.add_argument(
        "--draft-model", default="smollm2-draft", metavar="MODEL", help="draft model (default: %(default)s)"
    )
    parser.add_argument(
        "--prompts", type=Path, metavar="FILE.jsonl", help='one {"prompt": "..."} per line (default: 8 built-in)'
    )
    parser.add_argument("--max-prompts", type=count(0), default=0, metavar="N", help="prompts to run (default: 0, all)")
    parser.add_argument(
        "--max-tokens", "-n", type=count(2), default=64, metavar="N", help="max response tokens (default: %(default)s)"
    )
    parser.add_argument(
        "--temperature", "-t", type=float, default=0.0, metavar="T", help="sampling temperature (default: 0, greedy)"
    )
    parser.add_argument("--seed", type=count(0), default=1, metavar="S", help="sampling seed, used when T is above 0")
    parser.add_argument(
        "--rtt", type=delays, default=RTT, metavar="MS,MS,...", help="added round-trip ms (default: 0,10,40,80)"
    )
    parser.add_argument(
        "--sessions", type=several, default=SESSIONS, metavar="N,N,...", help="concurrent sessions (default: 1,4)"
    )
    parser.add_argument("--repeat", type=count(1), default=5, metavar="N", help="runs per configuration (default: 5)")
    parser.add_argument(
        "--profile-every", type=count(1), default=1, metavar="N", help="profile every N configurations (default: 1)"
    )
    where = parser.add_mutually_exclusive_group()
    where.add_argument("--keep", type=Path, metavar="DIR", help="save profiles, acceptance and live runs in DIR")
    where.add_argument("--again", type=Path, metavar="DIR", help="only predict, from measurements saved by --keep")
    parser.add_argument("--quick", action="store_true", help="run four prompts of 32 tokens, twice per configuration")
    add_json(parser)


def delays(text: str) -> tuple[float, ...]:
    """An argparse type: milliseconds with commas between them."""
    try:
        values = tuple(float(part) for part in text.split(","))
    except ValueError:
        values = (math.nan,)
    if not all(0.0 <= value <= 10_000.0 for value in values):
        raise argparse.ArgumentTypeError(f"{text!r}: expected milliseconds from 0 to 10000, such as 0,10,40")
    return values


def several(text: str) -> tuple[int, ...]:
    """An argparse type: numbers of sessions."""
    parse = count(1, 65)
    return tuple(parse(part) for part in text.split(","))


def run(args: argparse.Namespace) -> int:
    vllm = args.engine == "vllm" and args.again is None
    if vllm:
        from dsdplab.bench.vllm_engine import need_vllm

        need_vllm("dsdp bench fidelity --engine vllm")
        if args.temperature:
            raise UsageError("--temperature: vLLM is only compared at temperature 0; omit this option")
    from dsdplab.bench.fidelity import bench_fidelity, fidelity_text
    from reference_nodes.cli.demo_command import log_directory
    from reference_nodes.text.models.fetching import ensure_model

    prompts = read_prompts(args.prompts, args.max_prompts) if args.prompts else list(USUAL)
    if args.max_prompts:
        prompts = prompts[: args.max_prompts]
    if args.quick:
        prompts, args.max_tokens, args.repeat = prompts[:4], min(args.max_tokens, 32), min(args.repeat, 2)
    if args.keep is not None:
        try:
            args.keep.mkdir(exist_ok=True)
        except OSError as error:
            raise UsageError(f"--keep {args.keep}: {error.strerror}") from error
    most = max(args.sessions)
    if args.again is None and len(prompts) < most:
        raise UsageError(f"{len(prompts)} prompts are not enough for {most} concurrent sessions: each needs one")
    if args.again is None:
        ensure_model(args.model)
        ensure_model(args.draft_model, option="--draft-model")
    with log_directory(None) as logs:
        if vllm:
            from dsdplab.bench.fidelity_vllm import bench_fidelity_vllm

            report = bench_fidelity_vllm(args, prompts, logs)
        else:
            report = run_trio(bench_fidelity, args, prompts, logs)
    print_report(args, report, fidelity_text)
    return 0
