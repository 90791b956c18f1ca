"""``dsdp bench speed``: decoding speed, against other engines, with real nodes, or on simulated machines."""

from __future__ import annotations

import argparse
import math
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

from dsdplab.cli._report import print_report
from dsdplab.cli.fidelity_command import delays
from reference_nodes.cli.options import add_command, add_json, add_network, add_node, count
from reference_nodes.cli.runner import run_trio
from reference_nodes.errors import UsageError
from reference_nodes.text.default_prompts import questions
from reference_nodes.text.prompt_files import Prompt, read_prompts

MODEL = "smollm2"
PROMPTS = 10
"""Default number of prompts for `dsdp bench identity`, which shares these options."""
PROMPTS_TOGETHER = 12
"""Default number of prompts, except on simulated machines."""
TEMPERATURE = 0.7
TOKENS = 64
DRAFTERS = "2"
TOKENS_APART = 96
"""Default response length on simulated machines (``--apart``)."""
LEADER_TIMEOUT_S = 10.0
LONG_PROMPT_TOKENS, LONG_ANSWER_TOKENS = 2048, 16
_CONDITIONS = ("loopback", "ethernet", "wifi", "narrow", "distant", "busy", "faster")
APART_ONLY = ("rtt", "layers_times", "measure_nodes", "temperature", "remember")
"""Options that require ``--apart``."""


def add(kinds: Any) -> None:
    speed = add_command(
        kinds,
        "speed",
        run,
        "tokens per second with and without drafters, against transformers and llama.cpp",
        "Run each prompt with: the target alone (directly and through DSDP); DSDP with one and two drafters over "
        "loopback TLS; transformers plain, with prompt lookup, and with DSDP's draft model as assistant; and llama.cpp "
        "plain and with its own drafting methods. The target and transformers use all cores, and llama.cpp its fastest "
        "thread count. --live and --cluster time real nodes against the target alone. --apart simulates one machine "
        "per node: real models take turns in this process, and each forward pass advances its own machine's clock.",
        "dsdp bench speed\n"
        "dsdp bench speed --live\n"
        "dsdp bench speed --live --scaling\n"
        "dsdp bench speed --cluster\n"
        "dsdp bench speed --prompts questions.jsonl --max-prompts 20 --json\n"
        "dsdp bench speed --apart --drafters smollm2:q4,ngram --rtt 0.5 40\n"
        "dsdp bench speed --apart --layers-times 5 --max-prompts 4",
    )
    add_questions(speed, DRAFTERS, None)
    speed.add_argument(
        "--transformers-threads", type=count(1, 1025), metavar="N", help="threads for transformers (default: all)"
    )
    speed.add_argument("--tuning", action="store_true", help="use the tuning prompts instead of the held-out prompts")
    speed.add_argument("--no-llamacpp", action="store_true", help="skip the comparison with llama.cpp")
    live = speed.add_argument_group("wall-clock speed of real nodes")
    live.add_argument(
        "--live",
        action="store_true",
        help="start `dsdp up` on all cores, on half of them, and as two machines, and compare with the target alone",
    )
    live.add_argument("--against", metavar="PROGRAM", help="with --live: also measure this other `dsdp` program")
    live.add_argument(
        "--scaling",
        action="store_true",
        help="with --live: compare two machines with one, on loopback and on emulated home networks",
    )
    live.add_argument(
        "--conditions",
        nargs="+",
        choices=_CONDITIONS,
        metavar="NAME",
        help=f"with --scaling: measure only these of {', '.join(_CONDITIONS)}; all but the first need Linux and root",
    )
    live.add_argument(
        "--cluster", action="store_true", help="measure your running cluster, in about three minutes, and print a table"
    )
    add_node(speed, client=True)
    add_network(speed)
    speed.set_defaults(model=None)
    apart = speed.add_argument_group("simulated separate machines")
    apart.add_argument("--apart", action="store_true", help="simulate one machine per node")
    apart.add_argument(
        "--rtt", type=delays, nargs="+", metavar="MS", help="round-trip times between machines, in ms (default: 0.5)"
    )
    apart.add_argument(
        "--layers-times",
        type=multiples,
        metavar="N,N,...",
        help="emulate larger targets with N times the layers; the extra layers are fully computed but do not change "
        "the output (default: 1,5,20, or 1 for a large target)",
    )
    apart.add_argument(
        "--temperature",
        type=parse_temperature,
        metavar="T",
        help=f"also sample at this temperature; 0 for greedy only (default: {TEMPERATURE})",
    )
    apart.add_argument(
        "--remember",
        action="store_true",
        help="also measure a drafter that reuses past responses: on tool calls after 1,000 tokens of other calls, or "
        "on --prompts in order",
    )
    apart.add_argument(
        "--measure-nodes",
        action="store_true",
        help="first measure node overhead on this machine, which takes 1-2 minutes (default: use typical values)",
    )


def add_questions(parser: argparse.ArgumentParser, drafters: str, tokens: int | None) -> None:
    """Add the model and prompt options shared by `identity` and `speed`.

    :param drafters: default of ``--drafters``.
    :param tokens: default of ``--max-tokens``, or None if it and the default drafters depend on ``--apart``.
    """
    usual = TOKENS if tokens is None else tokens
    apart = f"; with --apart {TOKENS_APART}" if tokens is None else ""
    default_count = (
        f"{PROMPTS_TOGETHER}; with --apart 20, 13, 12 or 6, depending on target size" if tokens is None else PROMPTS
    )
    default_prompts = "a mix of everyday prompts" if tokens is None else "prompts from GSM8K and HumanEval"
    best = "; with --apart the best model for a dedicated machine" if tokens is None else ""
    parser.add_argument(
        "--prompts",
        type=Path,
        metavar="FILE.jsonl",
        help=f'file with one {{"prompt": "..."}} per line; "class" is optional (default: {default_prompts})',
    )
    parser.add_argument(
        "--max-prompts", type=count(0), metavar="N", help=f"prompts to run, 0 for all (default: {default_count})"
    )
    parser.add_argument(
        "--max-tokens",
        type=count(1),
        default=tokens,
        metavar="N",
        help=f"max tokens per response (default: {usual}{apart})",
    )
    parser.add_argument("--model", "-m", default=MODEL, metavar="MODEL", help=f"target model (default: {MODEL})")
    parser.add_argument(
        "--drafters",
        default=None if tokens is None else drafters,
        metavar="N|NAMES",
        help=f"draft model names, or how many of the default ones to use (default: {drafters}{best})",
    )
    parser.add_argument("--no-transformers", action="store_true", help="skip the comparison with transformers")
    add_json(parser)


def multiples(text: str) -> tuple[int, ...]:
    """Parse a list such as ``1,5,20`` for argparse, dropping duplicates."""
    parse = count(1, 1001)
    return tuple(dict.fromkeys(parse(part.strip()) for part in text.split(",")))


def parse_temperature(text: str) -> float:
    """Parse a temperature, for argparse."""
    if not 0.0 <= float(text) <= 2.0:
        raise argparse.ArgumentTypeError(f"{text} is not between 0 and 2")
    return float(text)


def mix(args: argparse.Namespace, limit: int) -> list[Prompt]:
    """Return those of the mix's first ``limit`` prompts (0 for all) that fit the context. Raises UsageError."""
    from dsdplab.bench._mix import HELD_OUT, TUNING
    from dsdpmodels.files._context import max_context_of
    from reference_nodes.display.progress import say
    from reference_nodes.text.vocabulary import Vocabulary

    vocabulary, prompts = Vocabulary(args.model), (TUNING if args.tuning else HELD_OUT).prompts()[: limit or None]
    max_length = (max_context_of(vocabulary.files.path) or math.inf) - (args.max_tokens or TOKENS_APART)
    fit = [prompt for prompt in prompts if len(vocabulary.encode(prompt)) <= max_length]
    if not fit:
        raise UsageError(f"no prompt and its response fit the context of {args.model}; lower --max-tokens")
    if len(fit) < len(prompts):
        say(f"skipping {len(prompts) - len(fit)} prompt(s): prompt and response exceed the context of {args.model}")
    return fit


def load_prompts(args: argparse.Namespace, usual: int) -> list[Prompt]:
    """Return prompts from ``--prompts`` or the built-in set. ``usual`` is the default limit (0 for all)."""
    limit = usual if args.max_prompts is None else args.max_prompts
    return read_prompts(args.prompts, limit) if args.prompts else questions(limit)


def run(args: argparse.Namespace) -> int:
    from reference_nodes.text.models.fetching import ensure_model

    _check_mode(args)
    if not args.apart:
        for name in APART_ONLY:
            if getattr(args, name):
                raise UsageError(f"--{name.replace('_', '-')} applies to simulated machines: add --apart, or omit it")
    elif args.transformers_threads is not None:
        raise UsageError("--transformers-threads: --apart does not run transformers; omit this option")
    if args.prompts and args.tuning:
        raise UsageError("--tuning selects built-in prompts, so it cannot be combined with --prompts")
    usual = 0 if args.apart else PROMPTS_TOGETHER
    limit = usual if args.max_prompts is None else args.max_prompts
    given = read_prompts(args.prompts, limit) if args.prompts else []
    if args.cluster:
        return run_trio(_cluster, args, given, limit)
    args.model = args.model or MODEL
    ensure_model(args.model)
    prompts = given or mix(args, limit)
    if args.live:
        return _scaling(args, prompts) if args.scaling else _live(args, prompts)
    return _simulate_machines(args, prompts) if args.apart else _compare_engines(args, prompts)


def _check_mode(args: argparse.Namespace) -> None:
    """Raise UsageError for options that the chosen kind of measurement would ignore."""
    if args.live + args.cluster + args.apart > 1:
        raise UsageError("choose one of --live, --cluster and --apart")
    if (args.live or args.cluster) and (args.drafters or args.transformers_threads):
        raise UsageError("--live and --cluster use the nodes' settings; omit --drafters and --transformers-threads")
    if not args.cluster and (args.peer or args.interface or args.home or args.name or args.no_mdns):
        raise UsageError("--peer, --interface, --no-mdns, --home and --name select a running cluster; add --cluster")
    if args.scaling and not args.live:
        raise UsageError("--scaling needs --live")
    if args.conditions and not args.scaling:
        raise UsageError("--conditions needs --live --scaling")
    if args.against and not (args.live and shutil.which(args.against)):
        raise UsageError("--against needs --live, and the path of another version's `dsdp` program")


def _live(args: argparse.Namespace, prompts: list[Prompt]) -> int:
    from dsdplab.bench._live import bench_live, live_text
    from dsdplab.bench.cluster import contracts
    from reference_nodes.cli.demo_command import log_directory
    from reference_nodes.text.vocabulary import Vocabulary

    requests = contracts(Vocabulary(args.model), prompts, args.max_tokens or TOKENS, 0.0, 0)
    with log_directory(None) as folder:
        report = run_trio(bench_live, args.model, requests, folder, args.against)
    print_report(args, report, live_text)
    return 0 if report["identical"] else 1


def _scaling(args: argparse.Namespace, prompts: list[Prompt]) -> int:
    from dsdplab.bench._emulated_hosts import can_emulate
    from dsdplab.bench._prefill import long_prompt
    from dsdplab.bench._scaling import bench_scaling, describe, scaling_text
    from dsdplab.bench._scaling_conditions import bench_condition, conditions_text, prepare
    from dsdplab.bench.cluster import contracts
    from reference_nodes.cli.demo_command import log_directory
    from reference_nodes.display.progress import say
    from reference_nodes.text.vocabulary import Vocabulary

    names = list(dict.fromkeys(args.conditions or _CONDITIONS))
    emulated = [name for name in names if name != "loopback"]
    if emulated and not can_emulate():
        needs = "emulated links need Linux, root, `ip` and `nsenter`"
        if args.conditions or args.against:
            raise UsageError(f"{needs}; without them, only `--conditions loopback` can run")
        say(f"note: {needs}, so only loopback is measured")
        emulated = []
    if args.against and not emulated:
        raise UsageError("--against is measured only on emulated links; add one to --conditions")
    tokens = args.max_tokens or TOKENS
    report: dict[str, Any] = describe(args.model) | {"identical": True, "conditions": []}
    texts = []
    with log_directory(None) as folder:
        if "loopback" in names:
            requests = contracts(Vocabulary(args.model), prompts, tokens, 0.0, 0)
            long = replace(
                requests[0], prompt=long_prompt(args.model, LONG_PROMPT_TOKENS), max_tokens=LONG_ANSWER_TOKENS
            )
            report |= run_trio(bench_scaling, args.model, requests, long, folder)
            texts.append(scaling_text(report))
        if emulated:
            work = prepare(args.model, prompts, tokens)
            report["conditions"] = [run_trio(bench_condition, name, work, folder, args.against) for name in emulated]
            report["identical"] &= all(each["identical"] for each in report["conditions"])
            texts.append(conditions_text(report["conditions"]))
    print_report(args, report, lambda _: "\n\n".join(texts))
    return 0 if report["identical"] else 1


async def _cluster(args: argparse.Namespace, given: list[Prompt], limit: int) -> int:
    from dsdplab.bench._live import bench_cluster, live_text
    from dsdplab.bench._mix import HELD_OUT, TUNING
    from dsdplab.bench.cluster import contracts
    from reference_nodes.cli.leader import open_leader

    prompts = given or (TUNING if args.tuning else HELD_OUT).prompts()[: limit or None]
    args.commit, args.wait, args.quiet = "solo", LEADER_TIMEOUT_S, False
    async with open_leader(args) as leader:
        name = leader.vocabulary.name if args.model or leader.vocabulary.name in leader.offered else ""
        requests = contracts(leader.vocabulary, prompts, args.max_tokens or TOKENS, 0.0, 0)
        requests = [replace(each, model=name) for each in requests]
        report = await bench_cluster(leader, requests, args.max_prompts is not None)
    print_report(args, report, live_text)
    return 0 if report["identical"] else 1


def _compare_engines(args: argparse.Namespace, prompts: list[Prompt]) -> int:
    from dsdplab.bench.speed import bench_speed, speed_text
    from dsdpmodels.cores import usual_threads
    from reference_nodes.cli.demo_command import log_directory

    args.max_tokens = args.max_tokens or TOKENS
    args.drafters = args.drafters or DRAFTERS
    args.transformers_threads = args.transformers_threads or usual_threads()
    with log_directory(None) as logs:
        report = run_trio(bench_speed, args, prompts, logs)
    print_report(args, report, speed_text)
    return 0


def _simulate_machines(args: argparse.Namespace, prompts: list[Prompt]) -> int:
    from dsdplab.bench._mix import EARLIER_REQUESTS, tool_request
    from dsdplab.bench._separate_machines import Plan, bench_apart
    from dsdplab.bench._separate_machines_report import apart_text, mismatch_warning
    from dsdplab.bench._simulated_cluster import NodeOverhead
    from dsdplab.profile.overhead import middle, pair_costs
    from reference_nodes.cli.local import check_models, draft_names
    from reference_nodes.display.progress import Progress, say
    from reference_nodes.draft_models import usual

    drafters = usual(args.model, apart=True)[:1] if args.drafters is None else draft_names(args.drafters, args.model)
    check_models(args.model, drafters)
    nodes = NodeOverhead()
    if args.measure_nodes:
        # Take the median of three, since one may coincide with other load on the machine.
        nodes = NodeOverhead.of(middle([run_trio(pair_costs, args.model, drafters[0], say) for _ in range(3)]))
    plan = Plan.usual(args.model, tuple(drafters))
    plan = replace(
        plan,
        layers_times=args.layers_times or plan.layers_times,
        rtts=tuple(dict.fromkeys(rtt for some in args.rtt for rtt in some)) if args.rtt else plan.rtts,
        max_tokens=args.max_tokens or TOKENS_APART,
        prompts=plan.prompts if args.max_prompts is None else args.max_prompts,
        nodes=nodes,
        llamacpp=not args.no_llamacpp,
        temperature=TEMPERATURE if args.temperature is None else args.temperature,
        earlier=tuple(map(tool_request, () if args.prompts else EARLIER_REQUESTS)) if args.remember else None,
    )
    progress = Progress()
    try:
        report = bench_apart(plan, prompts, progress)
    finally:
        progress.finish()
    print_report(args, report, apart_text)
    if mismatch_warning(report):
        say(mismatch_warning(report))
    return 0 if report["identical"] else 1
