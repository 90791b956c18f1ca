"""Measurements for ``dsdp bench fidelity --engine vllm``, where the target is vLLM with the DSDP plugin.

The benchmark checks the simulator's predictions against live runs, for each combination of round-trip time
and number of concurrent sessions.

One engine and one draft node serve all runs, through a relay that adds delay. The same engine is profiled with
synthetic drafts: each model's steps are timed on an idle machine, and with the other model as background load.
Acceptance is recorded against vLLM's output without drafts. Node overhead is measured on a
pair of ordinary DSDP nodes.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from dsdplab.bench.cluster import contracts
from dsdplab.bench.delay import SlowRelay
from dsdplab.bench.distant import open_distant
from dsdplab.bench.fidelity import DRAFTER_GRID, LIVE_FILE, WIDTH, predict_all
from dsdplab.bench.fidelity import cells_of as configurations_of
from dsdplab.bench.fidelity import turns as schedule_runs
from dsdplab.bench.fidelity_cells import Request, Run, save_live
from dsdplab.bench.fidelity_plan import DRAFTER_FILE, RECORD_FILE, VERIFIER_FILE
from dsdplab.bench.vllm import draft_nodes, until_drafted
from dsdplab.bench.vllm_engine import Engine, EngineFailed, dsdp_arguments, vllm_version
from dsdplab.bench.vllm_profile import NO_DRAFTERS, BusyEngine, EngineStepper
from dsdplab.profile.grid import Grid
from dsdplab.profile.load import Neighbour as BackgroundModel
from dsdplab.profile.loading import ids_of
from dsdplab.profile.measure import Sampler as LatencySampler
from dsdplab.profile.overhead import PairCosts, costs_of, serve
from dsdplab.profile.record import record_said as record_acceptance
from dsdplab.profile.record import write_records
from dsdplab.profile.steps import DraftStepper, sampling_of
from dsdpmodels.compute import ONE_THREAD
from dsdpmodels.files.models_store import locate
from reference_nodes.cli.network import LOOPBACK
from reference_nodes.cli.runner import run_trio
from reference_nodes.display.progress import Progress, say
from reference_nodes.runtime.offers import load_drafter
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.vocabulary import Vocabulary

DRAFTS = 6
"""Drafts per request and step."""
MODELS = 2
"""Number of models running at once, each on one CPU."""
PROPOSER = "dsdplab.bench._vllm_synthetic.Proposer"


def bench_fidelity_vllm(args: argparse.Namespace, prompts: list[Prompt], logs: Path) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report."""
    folder: Path = args.keep or logs
    _measure(args, prompts, folder, logs)
    say("simulating the measured runs, for comparison")
    return predict_all(folder)


def _measure(args: argparse.Namespace, prompts: list[Prompt], folder: Path, logs: Path) -> None:
    """Write latency profiles, the acceptance record and live runs to ``folder``."""
    requests = contracts(Vocabulary(args.model), prompts, args.max_tokens, 0.0, 0)
    names, configs, progress = (args.model, args.draft_model), configurations_of(args), Progress()
    base_rtt, costs = run_trio(_measure_overhead, names, logs)
    with ExitStack() as stack:
        (node,), options = stack.enter_context(draft_nodes([args.draft_model], args.model))
        relay = SlowRelay(node.config["port"])
        stack.enter_context(relay)
        say("starting vLLM, with an adjustable delay to the draft node")
        engine = _start_engine(args.model, {**options, "peers": [f"{LOOPBACK}:{relay.port}"]}, logs, stack)
        drafter = load_drafter(args.draft_model, args.model, say, compute=ONE_THREAD)
        stepper = EngineStepper(engine, args.model, ids_of(args.model))
        drafting = DraftStepper(drafter.executor, args.draft_model, stepper.text, sampling_of(0.0))
        background = stack.enter_context(BackgroundModel("drafter", args.draft_model, args.model))
        samplers = (
            LatencySampler(stepper, _batch_shapes(args.sessions), background),
            LatencySampler(drafting, DRAFTER_GRID, BusyEngine(stepper)),
        )
        ids = [list(contract.prompt) for contract in requests]
        # Generate the reference outputs, without drafts.
        outputs = engine.say(ids, clients=1, max_tokens=args.max_tokens, temperature=0.0, extra_args=NO_DRAFTERS)[
            "tokens"
        ]
        records = [record_acceptance(drafter.executor, *each, WIDTH, names) for each in zip(requests, outputs)]
        write_records(folder / RECORD_FILE, records)
        samplers[1].warm_up()
        if not until_drafted(engine, ids[0]):
            raise EngineFailed(f"vLLM accepted no draft token from {args.draft_model}; see vLLM's log, {engine.log}")
        for repeat in range(args.repeat):
            for config, should_profile in schedule_runs(args, configs, repeat, progress):
                if should_profile:
                    for sampler in samplers:
                        sampler.round()
                relay.rtt = config.rtt
                config.live.append(_run_live(engine, ids, config.sessions, args.max_tokens))
        progress.finish()
    cores = os.cpu_count() or 1
    # The plugin's node runs during the next forward pass. Without a spare CPU, it takes time from the engine.
    plugin = costs.verifier if cores <= MODELS else {}
    for sampler, overhead, name in zip(samplers, (plugin, costs.drafter), (VERIFIER_FILE, DRAFTER_FILE)):
        sampler.profile(overhead).save(folder / name)
    metadata = {
        "engine": f"vLLM {vllm_version()}",
        "drafts_per_step": DRAFTS,
        "base_rtt": base_rtt,
        "passing": costs.passing,
        "cores": cores,
        "max_tokens": args.max_tokens,
        "temperature": 0.0,
        "repeat": args.repeat,
        "load_average": round(os.getloadavg()[2], 2),
    }
    save_live(folder / LIVE_FILE, metadata, configs)


async def _measure_overhead(names: tuple[str, str], logs: Path) -> tuple[float, PairCosts]:
    """Return the PING time between two idle nodes in seconds, and the nodes' overhead."""
    with tempfile.TemporaryDirectory(prefix="dsdp-") as traces:
        async with open_distant(*names, say, logs, traces=Path(traces)) as distant:
            base_rtt = await distant.ping()
            served = await serve(distant, names[0], times=1)
        return base_rtt, costs_of(distant, Path(traces), served)


def _start_engine(model: str, options: dict[str, Any], logs: Path, stack: ExitStack) -> Engine:
    arguments = {"model": str(locate(model).path), **dsdp_arguments(DRAFTS, options)}
    arguments["speculative_config"]["model"] = PROPOSER
    return stack.enter_context(Engine(logs / "vllm.log", arguments)).wait()


def _batch_shapes(sessions: Sequence[int]) -> Grid:
    """Return the shapes to time. One context length is enough, since the KV cache is small next to the weights."""
    batch_sizes = tuple(sorted({1, *sessions}))
    rows = {each * count for each in batch_sizes for count in (1, 2, 4, 1 + DRAFTS)}
    return Grid(tuple(sorted(rows)), batch_sizes, (64,), (32, 64, 128), 1, most=1 + DRAFTS)


def _run_live(engine: Engine, prompts: Sequence[Sequence[int]], clients: int, max_tokens: int) -> Run:
    """Generate a response to every prompt, ``clients`` at a time, and return the timings."""
    result = engine.say(prompts, clients=clients, max_tokens=max_tokens, temperature=0.0)
    answers = enumerate(zip(result["tokens"], result["answers"]))
    requests = [Request(n, len(tokens), first, last - first, steps) for n, (tokens, (first, last, steps)) in answers]
    return Run(tuple(requests), result["seconds"])
