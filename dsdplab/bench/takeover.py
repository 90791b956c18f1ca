"""``dsdp bench takeover``: what a client sees when its verifier dies, drains or is overloaded.

A leader without a model, two verifiers and two more voters run as separate processes, with the client in this one. Each
run starts a session on the only verifier. Mid-stream, a second verifier joins with an empty KV cache. Then comes the
fault: the first is killed or drained, or other sessions overload it until the leader moves the session. The report
gives the longest gap in the stream from then on, and compares the tokens with the target's output without drafts.
"""

from __future__ import annotations

import argparse
import dataclasses
import itertools
import signal
import statistics
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio

from dsdplab.bench._takeover_cluster import TakeoverCluster, open_takeover_cluster
from dsdplab.bench.alone import decode_alone
from dsdplab.bench.failover import Run as StreamRecord
from dsdplab.bench.failover import with_quorum
from dsdpmodels._testmodel.latency import Device
from dsdpmodels.files.models_store import ModelFiles, locate
from dsdpmodels.loading import load_target
from dsdproto.identity import parse_node_id
from dsdproto.roles.client import NOBODY as NO_PREFIX_SHARING
from dsdproto.roles.client import Committed
from dsdproto.wire.messages import Contract
from reference_nodes.cli.output import table
from reference_nodes.cli.processes import Child
from reference_nodes.client import Session, SessionFailed, end_session, make_contract, open_session
from reference_nodes.display.progress import Progress
from reference_nodes.lifecycle.draining import DRAIN
from reference_nodes.text.default_prompts import QUESTIONS
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.vocabulary import Vocabulary

MAX_FOLLOWER_LAG = 32
"""Maximum tokens by which a follower (hot standby) may lag when the fault is injected."""
TOKENS_BEFORE_FAULT, TOKENS_AFTER_FAULT = 24, 48
"""Minimum tokens to receive before and after the fault."""
REBALANCE_AFTER_TOKENS = 200
"""Tokens to receive before a rebalance, since the leader expects only long-running sessions to keep running."""
POLL_INTERVAL_S = 0.1
SAME_ROUND_S = 0.001
"""Blocks that arrive within this many seconds count as committed together."""
MAX_TOKENS = 2000
"""Maximum stream length in tokens."""
BACKGROUND_SESSIONS, BACKGROUND_PROMPT_TOKENS = 3, 8000
"""Number of sessions that overload a verifier, and the prompt length of each."""


@dataclass(frozen=True, slots=True)
class FaultConfig:
    """One row of the report."""

    how: str
    """The fault: "kill", "drain" or "rebalance"."""
    context: int
    """Prompt length in tokens."""
    followers: int
    commit: str
    """Whether the leader commits tokens alone ("solo"), or with a majority of voters ("quorum")."""


@dataclass(slots=True)
class Fault:
    """The fault injected at a session's verifier, and its progress."""

    how: str
    here: Child
    """The session's original verifier."""
    run: StreamRecord
    """The streamed blocks of tokens, their arrival times, and the time of the fault."""
    begun: trio.Event = field(default_factory=trio.Event)
    """Set once the stream has produced enough tokens for the fault."""
    over: bool = False
    """Whether the verifier was signaled, or the session has moved."""

    def position(self, position: int) -> bool:
        """Record the number of tokens received, and return whether the run can stop."""
        if position >= (REBALANCE_AFTER_TOKENS if self.how == "rebalance" else TOKENS_BEFORE_FAULT):
            self.begun.set()
        if not self.over:
            self.run.at_token = position
            return False
        # A draining verifier keeps serving until the other one has finished its prefill.
        return (self.how != "drain" or self.here.ended) and position >= self.run.at_token + TOKENS_AFTER_FAULT


def contract_of(vocabulary: Vocabulary, length: int) -> Contract:
    """Return a request with a prompt of `length` tokens and no stop tokens, so that it outlasts the run."""
    text = QUESTIONS.read_text("utf-8")
    tokens = vocabulary.encode(Prompt(text, raw=True))
    prompt = [tokens[index % len(tokens)] for index in range(length)]
    return make_contract((vocabulary.size, vocabulary.digest), prompt, max_tokens=MAX_TOKENS)


async def one_run(stage: TakeoverCluster, contract: Contract, cell: FaultConfig, long: Contract) -> StreamRecord:
    """Run one session with one fault. The cluster has a single verifier before and after.

    :param long: the request that other sessions use to overload the verifier.
    """
    (original,) = stage.verifiers.values()
    run = StreamRecord(cell.how, 0)
    fault = Fault(cell.how, original, run)
    request = with_quorum(contract) if cell.commit == "quorum" else contract
    leader_id = parse_node_id(stage.leader.node)
    try:
        async with (
            trio.open_nursery() as nursery,
            open_session(stage.node, request, leader=leader_id, followers=cell.followers) as session,
        ):
            nursery.start_soon(_inject_fault, stage, cell, fault, session, long)
            async for item in session:
                if not isinstance(item, Committed):
                    continue
                run.blocks.append((item.position - len(contract.prompt), item.tokens))
                if original.name not in stage.verifiers:
                    continue
                run.times.append(time.perf_counter())
                if fault.position(run.blocks[-1][0] + len(item.tokens)):
                    await stage.part(original)  # Remove it from the cluster.
                    await _cache_prompt(stage, contract)
                    await end_session(stage.node, session)
            nursery.cancel_scope.cancel()
    except* SessionFailed as group:
        run.failure = str(group.exceptions[0])
    if not fault.over:
        run.struck, run.failure = time.perf_counter(), run.failure or "the stream ended before the fault was injected"
    if original.name in stage.verifiers:  # the stream ended too soon
        if len(stage.verifiers) == 1:
            await stage.join()
        await stage.part(original)
    return run


async def _inject_fault(
    cluster: TakeoverCluster, config: FaultConfig, fault: Fault, session: Session, long: Contract
) -> None:
    """Start a second verifier, and inject the fault once the stream is running and its followers have caught up."""
    await fault.begun.wait()
    async with trio.open_nursery() as background:
        if config.how == "rebalance":
            for _ in range(BACKGROUND_SESSIONS):
                background.start_soon(_neighbour, cluster, long)
            while len([each for each in (await cluster.sessions()).values() if each["at"]]) <= BACKGROUND_SESSIONS:
                await trio.sleep(POLL_INTERVAL_S)
        await cluster.join()
        while not fault.over:
            polled_at = time.perf_counter()
            found = (await cluster.sessions())[session.id.hex()]
            caught_up = [each for each in found["followers"] if each["lacks"] <= MAX_FOLLOWER_LAG]
            if config.how == "rebalance":
                fault.over = found["at"] not in (None, fault.here.name)
                if not fault.over:
                    fault.run.struck = polled_at
            elif len(caught_up) >= config.followers:
                fault.here.process.send_signal(signal.SIGKILL if config.how == "kill" else DRAIN or signal.SIGTERM)
                fault.run.struck, fault.over = time.perf_counter(), True
            if not fault.over:
                await trio.sleep(POLL_INTERVAL_S)
        background.cancel_scope.cancel()


async def _cache_prompt(cluster: TakeoverCluster, contract: Contract) -> None:
    """Complete a session with this prompt, so that the next run finds it in the prefix cache.

    Verifiers do not cache the prefix of an aborted session.
    """
    short = dataclasses.replace(contract, max_tokens=1)
    async with open_session(cluster.node, short, leader=parse_node_id(cluster.leader.node)) as session:
        async for _ in session:
            pass


async def _neighbour(cluster: TakeoverCluster, long: Contract) -> None:
    """Run another user's session with a long prompt, as background load."""
    with suppress(SessionFailed):
        async with open_session(
            cluster.node, long, leader=parse_node_id(cluster.leader.node), domain=NO_PREFIX_SHARING
        ) as session:
            async for _ in session:
                pass


@dataclass(slots=True)
class Work:
    """The queue of runs, shared by all clusters."""

    left: Iterator[tuple[FaultConfig, int]]
    total: int
    asked: dict[int, Contract]
    """Requests by prompt length."""
    long: Contract
    runs: dict[FaultConfig, list[StreamRecord]]
    progress: Progress
    done: int = 0

    async def take(self, stage: TakeoverCluster) -> None:
        """Execute the remaining runs on this cluster, one at a time."""
        for cell, _ in self.left:
            self.progress(f"{cell.how} at {cell.context} tokens, {cell.commit}", self.done, self.total)
            self.runs[cell].append(await one_run(stage, self.asked[cell.context], cell, self.long))
            self.done += 1


async def bench_takeover(args: argparse.Namespace, logs: Path) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report."""
    files, vocabulary = locate(args.model), Vocabulary(args.model)
    cells = [FaultConfig(*each) for each in itertools.product(args.how, args.context, args.followers, args.commit)]
    # Group runs by context length, so that a verifier can reuse the cached prompt in the next run.
    order = sorted(itertools.product(cells, range(args.runs)), key=lambda each: (each[0].context, each[1]))
    work = Work(
        left=iter(order),
        total=len(order),
        asked={length: contract_of(vocabulary, length) for length in args.context},
        long=dataclasses.replace(contract_of(vocabulary, BACKGROUND_PROMPT_TOKENS), max_tokens=1),
        runs={cell: [] for cell in cells},
        progress=Progress(),
    )

    async def perform(number: int) -> None:
        (log_dir := logs / f"stage-{number}").mkdir(parents=True)
        async with open_takeover_cluster(args.model, log_dir) as cluster:
            await work.take(cluster)

    async with trio.open_nursery() as nursery:
        for number in range(1, min(args.jobs, len(order)) + 1):
            nursery.start_soon(perform, number)
    work.progress("comparing with the target alone", len(order), len(order))
    reference = await trio.to_thread.run_sync(_reference_outputs, files, work)
    work.progress.finish()
    return {
        "model": args.model,
        "computing": _describe_compute(files),
        "jobs": args.jobs,
        "runs": args.runs,
        "cells": [_row(cell, work.runs[cell], reference[cell.context]) for cell in cells],
    }


def _reference_outputs(files: ModelFiles, work: Work) -> dict[int, tuple[int, ...]]:
    """Return the target's output without drafts for each context length, as long as the longest stream."""
    backend = load_target(dataclasses.replace(files, device=""))
    reference: dict[int, tuple[int, ...]] = {}
    for length, contract in work.asked.items():
        longest = max(_length(run) for cell, runs in work.runs.items() if cell.context == length for run in runs)
        reference[length] = decode_alone(backend, dataclasses.replace(contract, max_tokens=max(longest, 1))).tokens
    return reference


def _describe_compute(files: ModelFiles) -> dict[str, Any]:
    """Describe whether the target really computes or only simulates a device's latency."""
    if not files.device:
        return {"pretended": False}
    device = Device.parse(files.device)
    return {
        "pretended": True,
        "forward_ms": device.forward,
        "row_ms": device.row,
        "prompt_position_ms": device.position,
    }


def _length(run: StreamRecord) -> int:
    return max((position + len(tokens) for position, tokens in run.blocks), default=0)


def _median_round_s(run: StreamRecord) -> float | None:
    """Return the median seconds between the last blocks before the fault. Simultaneous blocks count as one."""
    times = [at for at in run.times if run.struck is not None and at <= run.struck][-TOKENS_BEFORE_FAULT:]
    gaps = [late - early for early, late in itertools.pairwise(times) if late - early > SAME_ROUND_S]
    return statistics.median(gaps) if gaps else None


def _row(config: FaultConfig, runs: list[StreamRecord], reference: tuple[int, ...]) -> dict[str, Any]:
    """Summarize the runs in milliseconds. ``token_ms`` and ``round_ms`` are the pace before the fault."""
    compared = [run.compare(reference[: _length(run)]) for run in runs]
    pauses = [1000 * run.stall for run in runs]
    before = [1000 * (run.struck - run.times[0]) / run.at_token for run in runs if run.struck and run.at_token]
    rounds = [1000 * took for run in runs if (took := _median_round_s(run)) is not None]
    return {
        **dataclasses.asdict(config),
        "pause_median_ms": round(statistics.median(pauses), 1),
        "pause_worst_ms": round(max(pauses), 1),
        "pauses_ms": [round(pause, 1) for pause in pauses],
        "token_ms": round(statistics.median(before), 1) if before else None,
        "round_ms": round(statistics.median(rounds), 1) if rounds else None,
        **{key: sum(found[key] for found in compared) for key in ("lost", "repeated", "changed")},
        "failures": [run.failure for run in runs if run.failure],
    }


def takeover_text(found: dict[str, Any]) -> str:
    """Format the report as text."""
    head = (
        "verifier", "context", "followers", "commit", "pause ms", "quartiles", "worst", "usual round",
        "lost, repeated, changed",
    )  # fmt: skip
    rows = [
        (
            {"kill": "killed", "drain": "drained", "rebalance": "too busy"}[cell["how"]],
            cell["context"],
            cell["followers"],
            cell["commit"],
            cell["pause_median_ms"],
            _quartiles(cell["pauses_ms"]),
            cell["pause_worst_ms"],
            cell["round_ms"],
            f"{cell['lost']}, {cell['repeated']}, {cell['changed']}"
            + "".join(f"; {text}" for text in cell["failures"][:1]),
        )
        for cell in found["cells"]
    ]
    device, jobs = found["computing"], found["jobs"]
    note = (
        f"Compute time is simulated: {device['forward_ms']:g} ms per forward pass, {device['row_ms']:g} ms per extra "
        f"row, {device['prompt_position_ms']:g} ms per prompt token. Everything else is real.\n"
        if device["pretended"]
        else ""
    )
    parallel = f", {jobs} clusters side by side" if jobs > 1 else ""
    return f"{found['model']}, {found['runs']} run(s) of each{parallel}\n{note}\n{table(head, rows)}"


def _quartiles(pauses: list[float]) -> str:
    if len(pauses) < 2:
        return ""
    low, _, high = statistics.quantiles(pauses, n=4, method="inclusive")
    return f"{low:.0f} to {high:.0f}"
