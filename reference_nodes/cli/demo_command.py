"""``dsdp demo``: a whole cluster on this machine, a text being sped up, and the proof that it is the same text."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.engine_report import engine_rows
from reference_nodes.cli.options import (
    add_command,
    add_compute,
    add_json,
    add_sampling,
    compute_of,
    compute_options,
    count,
    sampling_of,
)
from reference_nodes.cli.output import Painter, figures
from reference_nodes.cli.runner import run_trio
from reference_nodes.display.progress import say
from reference_nodes.text.models.fetching import ensure_model, read_vocabulary
from reference_nodes.text.prompt_files import Prompt, read_prompts

PROMPT = "Write a Python function that checks whether a number is even."


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "demo",
        run,
        COMMANDS["demo"],
        "Run a target node and drafters as processes on this machine, connected by mutual TLS on the loopback "
        "interface. The first drafter takes turns with the target on the cores. The response is streamed, colored by "
        "which node proposed each token. The demo then times the target with drafters and alone on all cores, and "
        "compares the outputs. The model is downloaded if needed.",
        "dsdp demo\n"
        'dsdp demo --prompt "Why is the sky blue?" --temperature 0.8 --seed 3\n'
        "dsdp demo --drafters 1\n"
        "dsdp demo --drafters smollm2-draft,ngram,ngram:3-1 --json\n"
        "dsdp demo --model qwen3-0.6b-q8_0.gguf --drafters ngram   runs in llama.cpp\n"
        "dsdp demo --model tm-1:v=4096,s=7        the test model; no download",
    )
    what = parser.add_mutually_exclusive_group()
    what.add_argument("--prompt", default=PROMPT, help="prompt to run (default: %(default)r)")
    what.add_argument(
        "--prompts", type=Path, metavar="FILE.jsonl", help='file of prompts, one {"prompt": "..."} per line'
    )
    parser.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target model (default: %(default)s)")
    parser.add_argument(
        "--drafters",
        default="1",
        metavar="N|NAMES",
        help="number of drafters, or a comma-separated list of draft models (default: %(default)s)",
    )
    add_compute(parser)
    add_sampling(parser, max_tokens=128)
    parser.add_argument(
        "--repeat",
        type=count(1, 1000),
        metavar="N",
        help="number of timed runs per prompt, with and without drafters (default: 3, or 1 with --prompts)",
    )
    parser.add_argument("--raw", action="store_true", help="do not apply the model's chat template")
    parser.add_argument("--no-mdns", action="store_true", help="connect the nodes by address instead of multicast DNS")
    parser.add_argument(
        "--logs",
        type=Path,
        metavar="DIR",
        help="directory for the nodes' logs (default: a temporary one, deleted on success)",
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from reference_nodes.cli.local import check_models, draft_names
    from reference_nodes.control.probing import first_draft

    sampling_of(args)
    compute = compute_of(args)
    drafters = draft_names(args.drafters, args.model)
    prompts = read_prompts(args.prompts) if args.prompts else [Prompt(args.prompt)]
    args.questions = [dataclasses.replace(prompt, raw=args.raw) for prompt in prompts]
    ensure_model(args.model, compute=compute)
    drafters = draft_names(args.drafters, args.model)  # now that its files say more than its name
    if args.drafters.isdigit() and drafters:  # nobody asked for this one: where it cannot be had, the next one drafts
        best, _ = first_draft(args.model)
        drafters = [best if name == drafters[0] else name for name in drafters]
    check_models(args.model, drafters, compute)
    for name, text in engine_rows(args.model, compute).items():
        say(f"{name.replace('gpu', 'GPU')} {text}")
    with log_directory(args.logs) as logs:
        return run_trio(_demo, args, drafters, logs)


@contextlib.contextmanager
def log_directory(wanted: Path | None) -> Iterator[Path]:
    """``wanted``, or a temporary directory that stays if an error comes out of the block."""
    if wanted is not None:
        wanted.mkdir(parents=True, exist_ok=True)
        yield wanted
        return
    logs = Path(tempfile.mkdtemp(prefix="dsdp-logs-"))
    try:
        yield logs
    except KeyboardInterrupt:
        shutil.rmtree(logs, ignore_errors=True)
        raise
    shutil.rmtree(logs, ignore_errors=True)


async def _demo(args: argparse.Namespace, drafters: list[str], logs: Path) -> int:
    from dsdpmodels.cores import usual_threads
    from reference_nodes.cli.demo import Demo
    from reference_nodes.cli.local import Member, members_for, met_text, open_local

    painter = Painter()
    vocabulary = read_vocabulary(args.model)
    members, target_options = members_for(args.model, drafters), compute_options(args)
    # Only a leader's own drafter can take turns with the target, so the first drafter's node leads.
    threads = compute_of(args).threads or usual_threads()
    leading = ("--roles", "leader,drafter", "--shared-cores", "--no-voter", "--threads", str(threads))
    leaders = [Member(first.name, (*first.options, *leading)) for first in members[:1]]
    async with open_local(
        args.model, members[1:], say, logs=logs, leaders=leaders, mdns=not args.no_mdns, target_options=target_options
    ) as cluster:
        demo = Demo(args, cluster, vocabulary, painter, len(drafters))
        if not args.json:
            met = f"{len(members) + 1} node processes, found {met_text(cluster)}, connected over mutual TLS 1.3"
            print(f"\n{painter.bold('DSDP demo')}: {met}")
            rows = {"target": f"{args.model} at {cluster.target.address}"}
            rows |= {child.name: f"{name} at {child.address}" for child, name in zip(demo.draft_nodes, drafters)}
            print(figures(rows))
        await demo.warm_up()
        for prompt in args.questions:
            await demo.measure(prompt)
        report = demo.report(drafters)
        for child in cluster.lost:
            say(str(child.fault("exited during the demo; this does not affect the generated text")))
    if args.json:
        print(json.dumps(report))
    else:
        print("\n" + demo.text(report))
    # Without a numeric profile, as on a GPU, a near tie may flip.
    return 0 if report["identical"] or not demo.done[0].drafted[0].bit_identical else 1
