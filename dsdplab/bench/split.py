"""``dsdp bench split``: simulate a target whose layers are split across machines, using only one.

As in ``dsdp bench speed --apart``, real models take turns in this process, and each forward pass advances the clock by
its duration. The target is loaded once, as layer ranges from which every split can be assembled. Activations
pay a round trip wherever two ranges are on different machines. This lets all splits be interleaved on each prompt.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from dsdplab.bench._simulated_cluster import Machines, NodeOverhead, SimulatedCluster, TimedResponse
from dsdplab.bench._stage_memory import measure_in_subprocess
from dsdplab.bench.alone import decode_alone as decode_without_drafts
from dsdplab.bench.llama_rpc import Programs, RpcModel, open_rpc_models
from dsdplab.bench.spread import spread as quartiles
from dsdplab.simulator.plan.contracts import TextContracts
from dsdplab.simulator.plan.live import Clock, LiveModels
from dsdplab.simulator.plan.run import seldom_collected as reduced_gc
from dsdplab.simulator.plan.workload import Request
from dsdpmodels.base import TargetBackend, TreeRequest
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.loading import layers_of, load_head, load_stage, load_target
from dsdproto.roles.work import RowsGiven, RowsWanted
from reference_nodes.runtime.executors import VerifyExecutor
from reference_nodes.runtime.offers import LoadedTarget, offer_of
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.vocabulary import Vocabulary

Progress = Callable[[str, int, int], None]
"""Progress callback: takes a label, the amount done and the total."""
WARM_UP_TOKENS = 8
PREFILL_CHUNK_TOKENS = 256
"""Prompt tokens per prefill chunk."""
CACHE_TOKENS = 4096
STAGE_OVERHEAD_S = 0.0017
"""Node overhead in seconds for sending activations to a stage and getting the reply, as for a VERIFY."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Benchmark settings."""

    model: str
    drafters: tuple[str, ...]
    parts: tuple[int, ...] = (1, 2, 3)
    """Numbers of machines to split the target across."""
    rtts: tuple[float, ...] = (0.0, 1.0, 5.0, 20.0)
    """Round-trip times between any two machines, in milliseconds."""
    gigabits: float = 1.0
    """Bandwidth of each link, in Gbit/s."""
    max_tokens: int = 64
    few: int = 16
    """Tokens to decode without drafts. A few are enough, since each takes the same time."""
    memory: bool = True
    """Whether to also measure the memory that each machine needs."""
    lost: tuple[int, ...] = ()
    """Sequence lengths at which to time replacing the last machine."""
    llamacpp: Path | None = None
    """Directory of llama.cpp's executables, to also measure its RPC backend."""


@dataclass(slots=True)
class NetworkClock:
    """A clock that advances by compute time plus the simulated network time of activations."""

    clock: Clock
    rtt: float = 0.0
    """Round-trip time in seconds."""
    machines: frozenset[int] = frozenset()
    """The first layer of every machine except the first."""
    rate: float = 1.25e8
    """Link bandwidth in bytes per second."""
    waited: float = 0.0
    """Simulated network time so far, in seconds."""
    lost: set[int] = field(default_factory=set)
    """Indices of the stages whose machine has failed. The replacement starts with an empty KV cache."""

    def __call__(self) -> float:
        return self.clock() + self.waited

    def carry(self, there: int, back: int) -> None:
        """Add the time to send `there` bytes to another machine and receive `back` bytes."""
        self.waited += self.rtt + STAGE_OVERHEAD_S + (there + back) / self.rate


@dataclass(slots=True)
class SplitResult:
    """Per-prompt results for one number of machines and one round-trip time."""

    parts: int
    rtt: float
    alone: list[TimedResponse] = field(default_factory=list)
    """Responses generated without drafts."""
    drafted: list[TimedResponse] = field(default_factory=list)
    same: list[bool] = field(default_factory=list)
    """Whether both responses matched the unsplit target's output."""
    theirs: list[float] = field(default_factory=list)
    """llama.cpp's tokens per second without drafts, in wall-clock time."""

    def document(self, whole: SplitResult) -> dict[str, Any]:
        """Return this result's entry in the report. ``whole`` is the corresponding result for the unsplit target."""

        def rates(answers: Sequence[TimedResponse]) -> list[float]:
            return [1 / response.seconds_per_token for response in answers]

        baseline, drafted = rates(self.alone), rates(self.drafted)
        comparison = {}
        if self.theirs:
            comparison = {
                "llamacpp_tokens_per_s": quartiles(self.theirs),
                "alone_over_llamacpp": quartiles([one / other for one, other in zip(baseline, self.theirs)]),
                "over_llamacpp": quartiles([one / other for one, other in zip(drafted, self.theirs)]),
            }
        return {
            "parts": self.parts,
            "rtt_ms": self.rtt,
            "alone_tokens_per_s": quartiles(baseline),
            "drafted_tokens_per_s": quartiles(drafted),
            "over_whole_drafted": quartiles([one / other for one, other in zip(drafted, rates(whole.drafted))]),
            "over_whole_alone": quartiles([one / other for one, other in zip(drafted, rates(whole.alone))]),
            "identical": sum(self.same),
            "answers": len(self.same),
            **comparison,
        }


def split_layers(layers: int, parts: int) -> list[range]:
    """Divide the layers as evenly as possible among `parts` machines."""
    ends = [round(layers * part / parts) for part in range(parts + 1)]
    return [range(*pair) for pair in pairwise(ends)]


def common_layer_ranges(layers: int, machines: Sequence[int]) -> list[range]:
    """Return layer ranges from which the split for each of these machine counts can be assembled."""
    ends = sorted(
        {end for number in machines for part in split_layers(layers, number) for end in (part.start, part.stop)}
    )
    return [range(*pair) for pair in pairwise(ends)]


def load_split_target(files: ModelFiles, parts: Sequence[range], wires: NetworkClock) -> LoadedTarget:
    """Load the target in this process as separate layer ranges, with simulated network time between them."""
    compute = Compute(threads=1, cache_tokens=CACHE_TOKENS)
    head, stages = load_head(files, parts[0].stop, compute), [load_stage(files, part, compute) for part in parts[1:]]
    held = [head.held, *(stage.held for stage in stages)]
    capacity = min(each.slots for each in held), min(each.max_context for each in held)
    for stage in stages:
        stage.make_room(*capacity)

    def run_stage(wanted: RowsWanted) -> RowsGiven:
        work, stage = wanted.work, stages[wanted.part]
        if wanted.part in wires.lost:
            wires.lost.discard(wanted.part)
            stage.make_room(*capacity)
            return RowsGiven(b"", renewed=True)
        rows = stage.compute(work.slots, work.parents, work.rows)
        if stage.held.part.start in wires.machines:
            wires.carry(len(work.rows), len(rows) if work.wanted else 0)
        return RowsGiven(rows if work.wanted else b"")

    digests = [digest for each in held[1:] for digest in each.digests]
    backend = head.target(digests, len(stages), *capacity, run_stage)
    executor = VerifyExecutor(backend)
    return LoadedTarget(files, backend, executor, offer_of(files, backend, executor.grammars))


class Bench:
    """Runs the benchmark."""

    def __init__(self, plan: Plan, prompts: Sequence[Prompt], progress: Progress, clock: Clock) -> None:
        """Raises ModelError, BackendError, UsageError."""
        self.plan, self.progress = plan, progress
        vocabulary = Vocabulary(plan.model)
        self.files, self.layers = vocabulary.files, layers_of(vocabulary.files)
        self.machines = sorted({1, *plan.parts})  # one machine is the baseline
        self._prompts = [vocabulary.encode(prompt) for prompt in prompts]
        self.asked = TextContracts((vocabulary.size, vocabulary.digest), vocabulary.stop_tokens, self._prompts)
        self._network = NetworkClock(clock, rate=plan.gigabits * 1.25e8)

    def texts(self) -> list[tuple[int, ...]]:
        """Return the unsplit target's output for each prompt, without drafts."""
        whole = load_target(self.files, compute=Compute(threads=1, cache_tokens=CACHE_TOKENS))
        found = []
        for number in range(len(self._prompts)):
            self.progress("the whole target alone", number, len(self._prompts))
            contract = self.asked.of(Request(number, 0.0, 0, 1, self.plan.max_tokens), False)
            found.append(decode_without_drafts(whole, contract).tokens)
        return found

    def measure(
        self, texts: Sequence[tuple[int, ...]], others: Mapping[int, RpcModel]
    ) -> tuple[list[SplitResult], list[dict[str, Any]]]:
        """Measure all splits and round-trip times, interleaved per prompt, and then the pauses after a failure.

        `others` holds the llama.cpp deployments by number of machines. Raises ScenarioError, StageError, BackendError.
        """
        plan, network = self.plan, self._network
        loaded = load_split_target(self.files, common_layer_ranges(self.layers, self.machines), network)
        models = LiveModels(network)
        models.seat(plan.model, loaded)  # Make the simulator use this instance.
        cells = [SplitResult(parts, rtt) for parts in self.machines for rtt in plan.rtts]
        clusters = []
        for cell in cells:
            self._apply_layout(cell)
            clusters.append(
                SimulatedCluster(
                    Machines(plan.model, plan.drafters, 1, cell.rtt / 1e3, NodeOverhead()), models, self.asked
                )
            )
            clusters[-1].ask(0, WARM_UP_TOKENS, len(plan.drafters))
        for prompt, text in enumerate(texts):
            for number, (cell, cluster) in enumerate(zip(cells, clusters)):
                self.progress("in parts", prompt * len(cells) + number, len(texts) * len(cells))
                self._apply_layout(cell)
                cell.alone.append(cluster.ask(prompt, min(plan.few, plan.max_tokens), 0))
                cell.drafted.append(cluster.ask(prompt, plan.max_tokens, len(plan.drafters)))
                baseline, drafted = (tuple(responses[-1].tokens) for responses in (cell.alone, cell.drafted))
                cell.same.append(drafted == text and baseline == text[: len(baseline)])
                if other := others.get(cell.parts):
                    cell.theirs.append(other.pace(self._prompts[prompt], plan.few, cell.rtt / 1e3))
        last = max(self.machines)
        return cells, [self._time_recovery(loaded.backend, last, length) for length in plan.lost if last > 1]

    @contextmanager
    def beside(self) -> Iterator[Mapping[int, RpcModel]]:
        """Yield llama.cpp deployments by number of machines, if requested. Raises UsageError, BackendError."""
        if self.plan.llamacpp is None:
            yield {}
            return
        programs = Programs.find(self.plan.llamacpp)
        self.progress("llama.cpp", 0, 1)
        with open_rpc_models(
            programs, self.files, [split_layers(self.layers, number) for number in self.machines]
        ) as found:
            yield dict(zip(self.machines, found))

    def _apply_layout(self, cell: SplitResult) -> None:
        """Place the target on the cell's number of machines, at its round-trip time."""
        self._network.rtt = cell.rtt / 1e3
        self._network.machines = frozenset([part.start for part in split_layers(self.layers, cell.parts)[1:]])

    def _time_recovery(self, target: TargetBackend, parts: int, length: int) -> dict[str, Any]:
        """Time the token after `length` others, normally and right after the last machine was replaced."""
        network, text = self._network, [token for prompt in self._prompts for token in prompt]
        self._apply_layout(SplitResult(parts, self.plan.rtts[0]))
        text = (text * (1 + length // len(text)))[:length]
        while target.prefill("lost", text, PREFILL_CHUNK_TOKENS) < length:
            pass
        first = split_layers(self.layers, parts)[-1].start
        failed_stages = [
            n for n, piece in enumerate(common_layer_ranges(self.layers, self.machines)[1:]) if piece.start >= first
        ]
        durations = []
        for lost in ([], [], failed_stages):  # the first one warms up
            network.lost.update(lost)
            text.append(text[-1])
            begin = network()
            target.score([TreeRequest("lost", text)])[0].row(0)
            durations.append(network() - begin)
        target.release("lost")
        return {"parts": parts, "tokens": length, "usual_s": round(durations[1], 3), "pause_s": round(durations[2], 3)}


def bench_split(
    plan: Plan, prompts: Sequence[Prompt], progress: Progress, clock: Clock = time.thread_time
) -> dict[str, Any]:
    """Return the ``--json`` report. Raises ScenarioError, StageError, ModelError, BackendError, UsageError.

    :param clock: times the forward passes; see :class:`LiveModels`.
    """
    bench = Bench(plan, prompts, progress, clock)
    begin, spent = time.perf_counter(), time.process_time()
    with reduced_gc(), bench.beside() as others:
        cells, pauses = bench.measure(bench.texts(), others)
    share = (time.process_time() - spent) / (time.perf_counter() - begin)
    whole = {cell.rtt: cell for cell in cells if cell.parts == 1}
    memory = []
    measure_memory = plan.memory and not plan.model.startswith("tm-1") and sys.platform == "linux"  # needs /proc
    for parts in bench.machines if measure_memory else ():
        progress("memory", parts, max(bench.machines))
        memory.append(
            {
                "parts": parts,
                "machines": [measure_in_subprocess(plan.model, part) for part in split_layers(bench.layers, parts)],
            }
        )
    same = [same for cell in cells for same in cell.same]
    return {
        "model": plan.model,
        "draft_models": list(plan.drafters),
        "layers": bench.layers,
        "prompts": len(prompts),
        "max_tokens": plan.max_tokens,
        "gigabits": plan.gigabits,
        "identical_fraction": sum(same) / len(same),
        "processor_share": round(share, 3),
        "cells": [cell.document(whole[cell.rtt]) for cell in cells],
        "memory": memory,
        "lost": pauses,
    }
