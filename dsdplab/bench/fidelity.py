"""``dsdp bench fidelity``: does the planning simulator say what the nodes then do?

A target and a drafter run as processes of this machine, first next to each other, then at the ends of longer and longer
roads, with one session and with several at a time. The simulator predicts the same runs from four things that were
measured before or in between, and none of which knows the runs: profiles of both models (each alone, and while the
other computes), what nodes and this process need besides the models (sessions of another text), a record of what the
drafter gets right, and a PING over the idle link. Nothing is fitted.

Profiles and live runs take turns, so that whatever else the machine does hits both.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import trio

from dsdplab.bench.cluster import contracts, shortened
from dsdplab.bench.distant import Distant, open_distant
from dsdplab.bench.fidelity_cells import Cell, Request, Run, load_live, save_live
from dsdplab.bench.fidelity_engine import predict_engine
from dsdplab.bench.fidelity_plan import DRAFTER_FILE, RECORD_FILE, VERIFIER_FILE, Setting, SimulatedPair
from dsdplab.profile.grid import Grid
from dsdplab.profile.load import Neighbour
from dsdplab.profile.loading import ids_of
from dsdplab.profile.measure import Sampler
from dsdplab.profile.overhead import costs_of, middle, serve
from dsdplab.profile.record import StreamRecord, read_records, record_stream, write_records
from dsdplab.profile.steps import DraftStepper, VerifyStepper, sampling_of
from dsdpmodels.compute import ONE_THREAD
from dsdproto.roles.client import NOBODY
from dsdproto.wire.messages import Contract
from reference_nodes.cli.output import table
from reference_nodes.display.progress import Progress, say
from reference_nodes.runtime.offers import LoadedDraft, LoadedTarget, load_drafter, load_verifier
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.response.generation import generate
from reference_nodes.text.vocabulary import Vocabulary

LIVE_FILE = "fidelity-live.json"
VERIFIER_GRID = Grid((1, 2, 3, 4, 6, 9, 14, 40), (1, 2, 3, 4), (64, 160), (32, 64), 1)
DRAFTER_GRID = Grid((1, 2, 3, 4, 6, 8), (1, 2, 3, 4), (64, 160), (32, 64, 128), 1)
SHORT = 160
"""Tokens of prompt and answer up to which the length of a context hardly changes what a step takes."""
WIDTH = 3
WARM_UP_TOKENS = 8
PREDICTIONS = 1
"""Runs of the simulator for each live one. Steps take their medians, so one is enough."""
CELL_AIM, MEAN_AIM = 0.10, 0.05
FIGURES = {"tpot": "TPOT", "throughput": "throughput", "ttft": "TTFT", "tokens_per_round": "tokens/round"}
"""That are compared. The aims are for the first two."""


async def bench_fidelity(args: argparse.Namespace, prompts: list[Prompt], logs: Path) -> dict[str, Any]:
    """The whole benchmark. Keys as printed by ``--json``."""
    if args.again is not None:
        return await trio.to_thread.run_sync(predict_all, args.again, abandon_on_cancel=True)
    folder: Path = args.keep or logs
    await measure_all(args, prompts, folder, logs)
    say("simulating the measured runs, for comparison")
    return await trio.to_thread.run_sync(predict_all, folder, abandon_on_cancel=True)


async def measure_all(args: argparse.Namespace, prompts: list[Prompt], folder: Path, logs: Path) -> None:
    """Profiles, record and live runs, left in ``folder``."""
    asked = contracts(Vocabulary(args.model), prompts, args.max_tokens, args.temperature, args.seed)
    cells, progress = cells_of(args), Progress()
    # The live nodes have one thread each. With a thread for each core the profiles would be of a faster machine.
    target = await trio.to_thread.run_sync(partial(load_verifier, args.model, say, compute=ONE_THREAD))
    drafter = await trio.to_thread.run_sync(load_drafter, args.draft_model, args.model, say, ONE_THREAD)
    names = (args.model, args.draft_model)
    write_records(folder / RECORD_FILE, await trio.to_thread.run_sync(_record, target, drafter, asked, names, progress))
    longest = max(len(contract.prompt) for contract in asked) + args.max_tokens
    with ExitStack() as stack:
        samplers = _samplers(target, drafter, names, args.temperature, longest, stack)
        for sampler in samplers:
            await trio.to_thread.run_sync(sampler.warm_up)
        bases, costs = [], []
        for repeat in range(args.repeat):
            # Where a process finds its memory decides some per cent of what it does: each repeat has nodes of its own.
            traces = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dsdp-")))
            async with open_distant(*names, say, logs, traces=traces) as distant:
                bases.append(await distant.ping())
                await _warm_up(distant, asked, cells)
                for cell, profiles in turns(args, cells, repeat, progress):
                    if profiles:
                        for sampler in samplers:
                            await trio.to_thread.run_sync(sampler.round)
                    cell.live.append(await _live(distant, asked, cell))
                # Last, or the leader would judge its drafter by a text of which the prediction has no record.
                served = await serve(distant, args.model, times=1)
            costs.append(costs_of(distant, traces, served))
        progress.finish()
    node = middle(costs)
    for sampler, own, name in zip(samplers, (node.verifier, node.drafter), (VERIFIER_FILE, DRAFTER_FILE)):
        sampler.profile(own).save(folder / name)
    asked_for = {"max_tokens": args.max_tokens, "temperature": args.temperature, "repeat": args.repeat}
    about = {"base_rtt": statistics.median(bases), "passing": node.passing, "cores": os.cpu_count() or 1} | asked_for
    save_live(folder / LIVE_FILE, about | {"load_average": round(os.getloadavg()[2], 2)}, cells)


def cells_of(args: argparse.Namespace) -> list[Cell]:
    """What is asked for, nothing of it measured."""
    return [Cell(rtt / 1e3, sessions) for sessions in args.sessions for rtt in args.rtt]


def turns(
    args: argparse.Namespace, cells: Sequence[Cell], repeat: int, progress: Callable[[str, int, int], None]
) -> Iterator[tuple[Cell, bool]]:
    """Each cell once, in another order for each ``repeat``, and whether the models are to be profiled before it."""
    total = args.repeat * len(cells)
    for done, cell in enumerate(_in_order(cells, repeat), repeat * len(cells)):
        progress(f"{cell.sessions} session{'s' if cell.sessions > 1 else ''}, {1e3 * cell.rtt:g} ms", done, total)
        yield cell, done % args.profile_every == 0
    if repeat + 1 == args.repeat:
        progress("done", total, total)


def _in_order(cells: Sequence[Cell], repeat: int) -> list[Cell]:
    first = repeat % len(cells)
    return [*cells[first:], *cells[:first]]


def predict_all(folder: Path) -> dict[str, Any]:
    """Predict the runs whose measurements lie in ``folder``, and compare. The same files give the same report.

    Raises LiveError, ProfileError, RecordError, ScenarioError.
    """
    about, cells = load_live(folder / LIVE_FILE)
    records = read_records(folder / RECORD_FILE)
    setting = Setting(folder, about["base_rtt"], about["passing"], about["cores"], about["drafts_per_step"])
    for repeat in range(PREDICTIONS * len(cells[0].live)):
        if setting.drafts:
            for cell in cells:
                cell.predicted.append(predict_engine(setting, cell.rtt, cell.sessions, repeat))
        else:
            _predict_repeat(setting, _in_order(cells, repeat), len(records), repeat)
    return report(about, cells, records, setting)


def _record(
    target: LoadedTarget,
    drafter: LoadedDraft,
    asked: Sequence[Contract],
    names: tuple[str, str],
    progress: Callable[[str, int, int], None],
) -> list[StreamRecord]:
    records = []
    for number, contract in enumerate(asked):
        progress("recording", number, len(asked))
        records.append(record_stream(target.executor, drafter.executor, contract, WIDTH, names))
    return records


def _samplers(
    target: LoadedTarget,
    drafter: LoadedDraft,
    names: tuple[str, str],
    temperature: float,
    longest: int,
    stack: ExitStack,
) -> list[Sampler]:
    model, draft = names
    text, sampling = ids_of(model), sampling_of(temperature)
    verifying = VerifyStepper(target.executor, model, text, sampling)
    drafting = DraftStepper(drafter.executor, draft, text, sampling)
    beside = stack.enter_context(Neighbour("drafter", draft, model))
    other = stack.enter_context(Neighbour("verifier", model, model))
    # A machine's speed wanders, so a profile needs many rounds more than it needs contexts that no session reaches.
    contexts = VERIFIER_GRID.contexts[: 1 if longest <= SHORT else None]
    return [
        Sampler(verifying, replace(VERIFIER_GRID, contexts=contexts), beside),
        Sampler(drafting, replace(DRAFTER_GRID, contexts=contexts), other),
    ]


# ---------------------------------------------------------------- live


async def _warm_up(distant: Distant, asked: Sequence[Contract], cells: Sequence[Cell]) -> None:
    short = [shortened(contract, WARM_UP_TOKENS) for contract in asked]
    most = max(cell.sessions for cell in cells)
    await _live(distant, short, Cell(0.0, most))


async def _live(distant: Distant, asked: Sequence[Contract], cell: Cell) -> Run:
    """All of ``asked`` once: of k clients, the first takes requests 0, k, 2k, ..."""
    distant.relay.rtt = cell.rtt
    done: list[Request] = []

    async def client(number: int) -> None:
        for index in range(number, len(asked), cell.sessions):
            each = await generate(distant.node, asked[index], max_drafters=1, leader=distant.leader, domain=NOBODY)
            done.append(Request(index, len(each.tokens), each.first, each.seconds - each.first, each.rounds))

    begin = trio.current_time()
    async with trio.open_nursery() as nursery:
        for number in range(min(cell.sessions, len(asked))):
            nursery.start_soon(client, number)
    seconds = trio.current_time() - begin
    for child in (distant.target, distant.drafter):
        if child.ended:
            raise child.fault("exited unexpectedly during the benchmark")
    return Run(tuple(sorted(done, key=lambda request: request.number)), seconds)


# ---------------------------------------------------------------- predicted


def _predict_repeat(setting: Setting, cells: Sequence[Cell], requests: int, seed: int) -> None:
    """Add a predicted run to each of ``cells``, which new nodes serve in this order after the same warm-up as live."""
    pair = SimulatedPair(setting, seed)
    pair.serve(0.0, max(cell.sessions for cell in cells), requests, WARM_UP_TOKENS)
    for cell in cells:
        rows, seconds = pair.serve(cell.rtt, cell.sessions, requests)
        done = []
        for row in sorted(rows, key=lambda row: row.number):
            if row.status != "done":
                raise RuntimeError(f"request {row.number} ended as {row.status}: {row.reason}")
            done.append(Request(row.number, row.tokens, row.ttft, row.e2e - row.ttft, row.rounds))
        cell.predicted.append(Run(tuple(done), seconds))


# ---------------------------------------------------------------- report


def report(
    about: dict[str, Any], cells: Sequence[Cell], records: Sequence[StreamRecord], setting: Setting
) -> dict[str, Any]:
    """For ``--json``."""
    documents = [cell.document() for cell in cells]
    errors = {name: [abs(document[f"{name}_error"]) for document in documents] for name in FIGURES}
    every = errors["tpot"] + errors["throughput"]
    return {
        "engine": about.get("engine", "dsdp"),
        "model": records[0].target,
        "draft_model": records[0].drafter,
        "prompts": len(records),
        "tokens": sum(record.tokens for record in records),
        "max_tokens": about.get("max_tokens"),
        "temperature": records[0].temperature,
        "repeat": about.get("repeat"),
        "base_rtt_ms": round(1e3 * setting.base_rtt, 3),
        "slowdown_beside": {role.name.lower(): round(each.slowdown, 3) for role, each in setting.tables.items()},
        "load_average": about.get("load_average"),
        "cells": documents,
        "mean_error": {name: round(statistics.mean(values), 4) for name, values in errors.items()},
        "worst_error": {name: round(max(values), 4) for name, values in errors.items()},
        "cells_within_10_percent": sum(value <= CELL_AIM for value in every),
        "of": len(every),
        "aims_met": max(every) <= CELL_AIM and statistics.mean(every) <= MEAN_AIM,
    }


def fidelity_text(found: dict[str, Any]) -> str:
    """For people."""
    rows = []
    for cell in found["cells"]:
        live, predicted = cell["live"], cell["predicted"]
        low, high = live["tpot_ms_range"]
        rows.append(
            (
                f"{cell['sessions']} x {cell['added_rtt_ms']:g} ms",
                f"{live['tpot_ms']:.1f} ({low:.1f} to {high:.1f})",
                f"{predicted['tpot_ms']:.1f}",
                f"{100 * cell['tpot_error']:+.1f} %",
                f"{live['tokens_per_s']:.1f}",
                f"{predicted['tokens_per_s']:.1f}",
                f"{100 * cell['throughput_error']:+.1f} %",
                f"{live['ttft_ms']:.0f} / {predicted['ttft_ms']:.0f}",
                f"{live['tokens_per_round']:.2f} / {predicted['tokens_per_round']:.2f}",
            )
        )
    both = ("predicted", "error")
    head = ("sessions x delay", "TPOT, ms", *both, "tokens/s", *both, "TTFT, ms", "tokens/round")
    mean, worst = (
        ", ".join(f"{name} {100 * found[which][key]:.1f} %" for key, name in FIGURES.items())
        for which in ("mean_error", "worst_error")
    )
    slow, engine = found["slowdown_beside"], "" if found["engine"] == "dsdp" else f" in {found['engine']}"
    lines = [
        f"{found['model']}{engine} and {found['draft_model']}, {found['prompts']} prompts of at most "
        f"{found['max_tokens']} tokens, {found['repeat']} times each; delay is added round trip, live / predicted",
        "",
        table(head, rows),
        "",
        f"mean error: {mean}",
        f"worst: {worst}",
        f"{found['cells_within_10_percent']} of {found['of']} figures within 10 %; "
        f"the aims (each within 10 %, 5 % on average) are {'met' if found['aims_met'] else 'not met'}",
        f"running together, the target takes {slow['verifier']:.2f}x and the drafter {slow['drafter']:.2f}x as long; "
        f"load average {found['load_average']}",
    ]
    return "\n".join(lines)
