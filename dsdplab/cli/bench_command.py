"""``dsdp bench``: identity, speed, engines, http, page, wire, load, failover, takeover, state, commit, and more."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

from dsdplab.bench._machine_load import LoadMeter
from dsdplab.cli import (
    _elastic_command,
    _head_command,
    _phone_command,
    _prefill_command,
    _quality_command,
    engines_command,
    fidelity_command,
    http_command,
    models_bench_command,
    page_command,
    receipts_command,
    speed_command,
    split_command,
    state_command,
    structured_command,
    takeover_command,
    vllm_command,
)
from dsdplab.cli._report import print_report
from dsdplab.cli.speed_command import PROMPTS, TOKENS
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import (
    add_command,
    add_compute,
    add_json,
    add_settings,
    count,
    counts,
    read_prompts,
    seconds,
)
from reference_nodes.cli.output import Progress
from reference_nodes.cli.runner import run_trio

SCENARIOS = ("lan-laptops", "edge-cloud", "datacentre", "flaky-home")
"""Of the planner's gallery: those that run in well under a minute."""


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "bench",
        None,
        COMMANDS["bench"],
        "Run a benchmark. Progress goes to stderr, and --json prints the results as one object.",
        "dsdp bench identity\n"
        "dsdp bench speed --json\n"
        "dsdp bench speed --apart\n"
        "dsdp bench prefill\n"
        "dsdp bench split\n"
        "dsdp bench engines\n"
        "dsdp bench quality\n"
        "dsdp bench http\n"
        "dsdp bench structured\n"
        "dsdp bench receipts\n"
        "dsdp bench page\n"
        "dsdp bench phone\n"
        "dsdp bench vllm\n"
        "dsdp bench wire\n"
        "dsdp bench load --model smollm2\n"
        "dsdp bench failover --runs 30\n"
        "dsdp bench takeover --runs 10\n"
        "dsdp bench state\n"
        "dsdp bench elastic\n"
        "dsdp bench commit\n"
        "dsdp bench simulator\n"
        "dsdp bench fidelity --quick",
    )
    parser.set_defaults(load_meter=LoadMeter())
    kinds = parser.add_subparsers(dest="bench", metavar="WHAT", required=True)
    identity = add_command(
        kinds,
        "identity",
        _identity,
        "check that output is bit-identical to the target alone",
        "Compare the streams of many settings (no drafter, one, three of different kinds; chains and trees; four "
        "sessions "
        "sharing the verifier; greedy and T = 0.8) with the target decoding alone in this process, one token at a "
        "time. "
        "Beside it: transformers' assisted generation against transformers' own plain greedy decoding. "
        "Exit code 1 if any stream differs.",
        "dsdp bench identity\n"
        "dsdp bench identity --prompts questions.jsonl --max-prompts 0 --json     all prompts of a file",
    )
    speed_command.add_questions(identity, "3", TOKENS)
    add_compute(identity)
    identity.add_argument("--seed", type=count(0), default=1, metavar="S", help="of the noise at T = 0.8 (default: 1)")
    speed_command.add(kinds)
    split_command.add(kinds)
    engines_command.add(kinds)
    _quality_command.add(kinds)
    _head_command.add(kinds)
    models_bench_command.add(kinds)
    http_command.add(kinds)
    structured_command.add(kinds)
    receipts_command.add(kinds)
    page_command.add(kinds)
    _phone_command.add(kinds)
    vllm_command.add(kinds)
    wire = add_command(
        kinds,
        "wire",
        _wire,
        "protocol overhead: bytes per token and time per round",
        "What a round costs on a drafter's link: DSDP's bytes and time at 80 % and at full agreement (TM-1, chains of "
        "8), beside the "
        "same exchange as ZMQ + pickle, as HTTP + JSON, and beside a bare TLS echo of the same bytes.",
        "dsdp bench wire\ndsdp bench wire --rounds 2000 --json",
    )
    wire.add_argument(
        "--rounds", type=count(1), default=400, metavar="N", help="in each repetition (default: %(default)s)"
    )
    wire.add_argument(
        "--repeat", type=count(1), default=9, metavar="N", help="repetitions, in turn (default: %(default)s)"
    )
    add_json(wire)
    _add_load(kinds)
    _add_quorum(kinds)
    takeover_command.add(kinds)
    state_command.add(kinds)
    _prefill_command.add(kinds)
    _elastic_command.add(kinds)
    _add_simulator(kinds)
    fidelity_command.add(kinds)


def _add_load(kinds: Any) -> None:
    load = add_command(
        kinds,
        "load",
        _load,
        "throughput when sessions exceed the KV cache",
        "So many sessions begin at once on one node whose cache holds eight of them: throughput against the best of "
        "the runs, and the longest that anybody waited for a token.",
        "dsdp bench load --json\ndsdp bench load --model smollm2 --sessions 8,14 --prompt-tokens 1792 --max-tokens 256",
    )
    load.add_argument("--model", "-m", default="tm-1:v=4096,s=7", metavar="MODEL", help="target (default: %(default)s)")
    load.add_argument(
        "--sessions", type=counts, default=[8, 14, 64], metavar="N,N", help="of each run (default: 8,14,64)"
    )
    load.add_argument(
        "--prompt-tokens", type=count(1), default=1024, metavar="N", help="of each prompt (default: %(default)s)"
    )
    load.add_argument(
        "--max-tokens", "-n", type=count(1), default=1024, metavar="N", help="of each answer (default: %(default)s)"
    )
    load.add_argument(
        "--long-prompt",
        type=count(0),
        default=0,
        metavar="N",
        help="also ask one prompt of N tokens beside eight chats: how long are these without a token?",
    )
    load.add_argument("--cache-tokens", type=count(1), metavar="N", help="that the node holds (default: 8 sessions)")
    load.add_argument(
        "--repeat", type=count(1), default=1, metavar="N", help="runs of each, of which the best counts (default: 1)"
    )
    load.add_argument("--seed", type=count(0), default=1, metavar="S", help="of the prompts (default: %(default)s)")
    add_json(load)


def _add_quorum(kinds: Any) -> None:
    """The two that need a cluster of voters."""
    failover = add_command(
        kinds,
        "failover",
        _failover,
        "recovery: stream pause when a node fails under quorum",
        "Three nodes that lead, verify and vote, two drafters and a client, on loopback over TLS. In each run a node "
        "is killed (kill -9) or stopped (SIGSTOP) in mid-stream; afterwards it comes back with its journal. "
        "Reports how long the stream stood still, and tokens lost, repeated and changed against the target alone. Exit "
        "code 1 if there are any.",
        "dsdp bench failover --runs 30 --json\ndsdp bench failover --fault stop-leader --model tm-1:v=4096,s=7",
    )
    failover.add_argument(
        "--runs", type=count(1), default=30, metavar="N", help="streams with one fault each (default: %(default)s)"
    )
    failover.add_argument(
        "--fault",
        choices=("kill-leader", "stop-leader", "kill-follower", "stop-follower"),
        default="kill-leader",
        help="which node, and how (default: %(default)s)",
    )
    failover.add_argument(
        "--patience", type=seconds, default=30.0, metavar="SECONDS", help="of the client (default: %(default)s)"
    )
    commit = add_command(
        kinds,
        "commit",
        _commit,
        "throughput of quorum and solo commit",
        "Each prompt in turn under both commit profiles, on the same leader of a cluster of three voters on loopback; "
        "ratios are taken prompt by prompt.",
        "dsdp bench commit --repeat 5 --json",
    )
    commit.add_argument(
        "--repeat", type=count(1), default=5, metavar="N", help="pairs for each prompt (default: %(default)s)"
    )
    for kind in (failover, commit):
        kind.add_argument("--model", "-m", default="smollm2", metavar="MODEL", help="target (default: %(default)s)")
        kind.add_argument(
            "--drafters",
            default="2",
            metavar="N|NAMES",
            help="draft models, 0 for none (default: %(default)s of the usual ones)",
        )
        kind.add_argument(
            "--prompts", type=Path, metavar="FILE.jsonl", help='one {"prompt": "..."} a line (default: three)'
        )
        kind.add_argument(
            "--max-tokens", type=count(8), default=96, metavar="N", help="of each answer (default: %(default)s)"
        )
        kind.add_argument(
            "--temperature", "-t", type=float, default=0.0, metavar="T", help="0 is greedy (default: %(default)s)"
        )
        kind.add_argument(
            "--seed", type=count(0), default=1, metavar="S", help="of noise and of faults (default: %(default)s)"
        )
        add_json(kind)


def _add_simulator(kinds: Any) -> None:
    simulator = add_command(
        kinds,
        "simulator",
        _simulator,
        "speed of the planning simulator",
        "Each scenario is run as often as asked, in turn, on one core and without the codec. Messages between roles of "
        "one node do not count. Without scenarios named, `ms_per_request` says what a request takes in the set-up of "
        "the DSD paper, 20 targets and 600 drafters, run in rounds.",
        "dsdp bench simulator --json\ndsdp bench simulator campus --repeat 1",
    )
    simulator.add_argument(
        "scenarios",
        nargs="*",
        default=list(SCENARIOS),
        metavar="SCENARIO",
        help=f"of the gallery, or files (default: {', '.join(SCENARIOS)})",
    )
    add_settings(simulator, "each file")
    simulator.add_argument(
        "--repeat", type=count(1), default=3, metavar="N", help="runs of each, in turn (default: %(default)s)"
    )
    add_json(simulator)


def _identity(args: argparse.Namespace) -> int:
    from dsdplab.bench.identity import bench_identity, identity_text
    from reference_nodes.cli.demo_command import ensure_model, log_directory

    prompts = speed_command.asked(args, PROMPTS)
    ensure_model(args.model)
    with log_directory(None) as logs:
        report = run_trio(bench_identity, args, prompts, logs)
    print_report(args, report, identity_text)
    return 0 if report["identical_fraction"] == 1.0 else 1


def _wire(args: argparse.Namespace) -> int:
    from dsdplab.bench.wire import bench_wire, wire_text

    report = run_trio(bench_wire, args.rounds, args.repeat)
    print_report(args, report, wire_text)
    return 0


def _load(args: argparse.Namespace) -> int:
    from dsdplab.bench.load import bench_load, load_text
    from reference_nodes.cli.demo_command import ensure_model

    ensure_model(args.model)
    report = run_trio(bench_load, args)
    print_report(args, report, load_text)
    return 0


def _failover(args: argparse.Namespace) -> int:
    from dsdplab.bench.failover import PROMPTS as USUAL
    from dsdplab.bench.failover import bench_failover, failover_text
    from reference_nodes.cli.demo_command import ensure_model, log_directory

    prompts = read_prompts(args.prompts) if args.prompts else list(USUAL)
    ensure_model(args.model)
    with log_directory(None) as logs:
        report = run_trio(bench_failover, args, prompts, logs)
    print_report(args, report, failover_text)
    return 1 if report["lost"] or report["repeated"] or report["changed"] or report["failed"] else 0


def _commit(args: argparse.Namespace) -> int:
    from dsdplab.bench.commit import bench_commit, commit_text
    from dsdplab.bench.failover import PROMPTS as USUAL
    from reference_nodes.cli.demo_command import ensure_model, log_directory

    prompts = read_prompts(args.prompts) if args.prompts else list(USUAL)
    ensure_model(args.model)
    with log_directory(None) as logs:
        report = run_trio(bench_commit, args, prompts, logs)
    print_report(args, report, commit_text)
    return 0 if report["same_text"] == report["pairs"] else 1


def _simulator(args: argparse.Namespace) -> int:
    from dsdplab.bench.simulator import bench_paper, bench_simulator, simulator_text

    progress = Progress()
    report = bench_simulator(args.scenarios, args.settings, args.repeat, progress)
    if args.scenarios == list(SCENARIOS) and not args.settings:
        report |= bench_paper(args.repeat, progress)
    progress.finish()
    print_report(args, report, simulator_text)
    return 0
