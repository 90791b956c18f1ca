"""``dsdp bench predictions``: compare the planner's predictions from a profile with live nodes on this machine.

Each node is a process with one thread. Nothing is drafted, which `dsdp bench fidelity` covers.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from pathlib import Path
from statistics import fmean, median
from typing import Any

import trio

from dsdplab.profile.grid import Grid
from dsdplab.profile.loading import load_stepper
from dsdplab.profile.measure import Sampler, measure
from dsdplab.profile.overhead import node_costs
from dsdplab.simulator.plan.compare import Kind, Layout, Machine, Network, Question
from dsdplab.simulator.plan.compare._layouts import Planner
from dsdplab.simulator.plan.compare._prediction import predict
from dsdplab.simulator.plan.hardware._catalog import DEFAULT_CPU
from dsdplab.simulator.plan.hardware._model_costs import model_costs
from reference_nodes.cli.local import LocalCluster, Member, open_local
from reference_nodes.cli.output import table
from reference_nodes.client import make_contract
from reference_nodes.display.progress import say
from reference_nodes.text.response.generation import generate
from reference_nodes.text.vocabulary import Vocabulary

LAYOUTS = ("one machine", "two copies", "split")
LOOPBACK = Network(0.0001, 1e10)
ONE_THREAD = ("--threads", "1")
SHORT_PROMPT, USERS = 32, 4
Load = tuple[int, int]
"""Users, and tokens in each prompt."""


def write_profile(model: str, document_tokens: int, path: Path, progress: Callable[[str, int, int], None]) -> None:
    """Profile the model at the sizes of this benchmark. Raises ModelError, BackendError and ProfileError."""
    contexts = SHORT_PROMPT, document_tokens // 2, document_tokens
    grid = Grid((1, 2, USERS, 32), (1, 2, USERS), contexts, (32, 64), repeat=5)
    node = node_costs("verifier", model, "ngram", say)
    sampler = Sampler(load_stepper("verifier", model, model), grid)
    measure(sampler, progress)
    sampler.profile(node).save(path)


def predicted_seconds(model: str, profile: Path, name: str, load: Load, output: int) -> float:
    """Return the planner's time for a response."""
    machines = (Machine(DEFAULT_CPU, profile=str(profile)),) * 2
    planner = Planner(Question(model, machines, LOOPBACK, users=load[0], prompt=load[1], output=output))
    whole, cut = planner.whole, planner.model.num_layers // 2
    layouts = (
        Layout(Kind.ALONE, 0, ((0, whole),)),
        Layout(Kind.COPIES, 0, ((0, whole), (1, whole))),
        Layout(Kind.POOL, 0, ((0, (0, cut)), (1, (cut, whole[1]))), is_pipeline=True),
    )
    return predict(planner, layouts[LAYOUTS.index(name)]).response_s


async def live_seconds(model: str, name: str, loads: list[Load], output: int, repeat: int, logs: Path) -> list[float]:
    """Start a layout, and return its time for a response under each load. Raises NodeError and ModelError."""
    cut = model_costs(model).num_layers // 2
    second = {"two copies": ("--roles", "leader,verifier"), "split": ("--roles", "leader", "--layers", f"{cut}:")}
    others = [Member("second", (*second[name], "--model", model, *ONE_THREAD))] if name in second else []
    options = (*ONE_THREAD, "--layers", f"0:{cut}") if name == "split" else ONE_THREAD
    vocabulary = Vocabulary(model)
    async with open_local(model, [], say, logs=logs, leaders=others, mdns=False, target_options=options) as cluster:
        return [await _run_load(cluster, vocabulary, load, output, repeat) for load in loads]


async def _run_load(cluster: LocalCluster, vocabulary: Vocabulary, load: Load, output: int, repeat: int) -> float:
    users, prompt_tokens = load
    rng, times = random.Random(str(load)), []

    async def user() -> None:
        for number in range(1 + repeat):  # The first response lets the leader measure its verifiers.
            prompt = rng.choices(range(vocabulary.size), k=prompt_tokens)
            contract = make_contract((vocabulary.size, vocabulary.digest), prompt, max_tokens=output)
            start = time.perf_counter()
            await generate(cluster.node, contract, max_drafters=0, leader=cluster.leader, followers=1)
            if number:
                times.append(time.perf_counter() - start)

    async with trio.open_nursery() as nursery:
        for _ in range(users):
            nursery.start_soon(user)
    return fmean(times)


async def bench_predictions(
    model: str, profile: Path, document_tokens: int, output: int, repeat: int, logs: Path
) -> dict[str, Any]:
    """Return the ``--json`` report. Speeds are a response's tokens over its whole time, including the prefill."""
    loads = {
        "short questions": (1, SHORT_PROMPT),
        "a document": (1, document_tokens),
        "four users": (USERS, SHORT_PROMPT),
    }
    cells: list[dict[str, Any]] = []
    for name in LAYOUTS:
        measured = await live_seconds(model, name, list(loads.values()), output, repeat, logs)
        for (title, load), live_s in zip(loads.items(), measured):
            predicted_s = predicted_seconds(model, profile, name, load, output)
            speeds = {"live_tokens_per_s": output / live_s, "predicted_tokens_per_s": output / predicted_s}
            cells.append({"layout": name, "load": title, **speeds, "error": live_s / predicted_s - 1})
    return {"model": model, "cells": cells, "median_error": median(abs(cell["error"]) for cell in cells)}


def predictions_text(report: dict[str, Any]) -> str:
    """Format the report for people."""
    speeds = "live_tokens_per_s", "predicted_tokens_per_s"
    rows = [
        (x["layout"], x["load"], *[f"{x[key]:.1f}" for key in speeds], f"{x['error']:+.0%}") for x in report["cells"]
    ]
    head = "layout", "load", "live tokens/s", "predicted", "error"
    return f"{table(head, rows)}\n\n{report['model']}: the median error is {report['median_error']:.1%}"
