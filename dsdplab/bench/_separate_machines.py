"""``dsdp bench speed --apart``: simulate the target and drafters on separate machines, using only one.

Real models run inside a simulated cluster, whose clock advances by their measured forward pass times. Each prompt
runs without drafts and with them. The speedup is the ratio of the two times per token.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Any

from dsdplab.bench._cached_prefill import CachedPrefillExecutor
from dsdplab.bench._simulated_cluster import HistoryFleet, Machines, NodeOverhead, SimulatedCluster, TimedResponse
from dsdplab.bench.alone import decode_side_by_side
from dsdplab.bench.llamacpp import MODES, Chosen, context_for, missing, open_llamacpp
from dsdplab.bench.spread import by_class, over, over_classes
from dsdplab.bench.spread import spread as quartiles
from dsdplab.simulator.plan.contracts import TextContracts
from dsdplab.simulator.plan.live import Clock, LiveModels
from dsdplab.simulator.plan.run import seldom_collected as reduced_gc
from dsdplab.simulator.plan.scenario import Live
from dsdplab.simulator.plan.workload import Request
from dsdpmodels.base import shares_prefixes
from reference_nodes.draft_models import size_of
from reference_nodes.errors import UsageError
from reference_nodes.text.prompt_files import Prompt
from reference_nodes.text.vocabulary import Vocabulary

WARM_UP_TOKENS = 16
BASELINE_TOKENS = 32
"""Tokens to time without drafts; half as many for slow targets (a third of a second per token). A short sample is
enough, because time per token only increases with the context. The rest of the output comes from the target at its
original size."""
LARGE_MODEL_PARAMETERS = 500_000_000
"""Parameter count from which a target is slow enough that its layers are not multiplied by default."""
NOTE = (
    "a target with N times the layers: the extra layers are fully computed but add nothing, so the output equals that "
    "of the plain model"
)
SIMULATED = "Forward passes are measured. The network is simulated, and so is the nodes' overhead."

Progress = Callable[[str, int, int], None]
"""Progress callback: takes a label, the amount done and the total."""


def is_large(model: str) -> bool:
    """Return whether the model has at least :data:`LARGE_MODEL_PARAMETERS` parameters."""
    size = size_of(model)
    return size is not None and size.parameters >= LARGE_MODEL_PARAMETERS


@dataclass(frozen=True, slots=True)
class Plan:
    """Benchmark settings."""

    model: str
    drafters: tuple[str, ...]
    layers_times: tuple[int, ...] = (1, 5, 20)
    """Target sizes to emulate, as multiples of the model's layer count. 1 is the unmodified target."""
    rtts: tuple[float, ...] = (0.5,)
    """Round-trip times in milliseconds. Two machines on one switch have about 0.5."""
    max_tokens: int = 96
    prompts: int | None = None
    """Prompts per target size: 0 for all, or None for as many as take a few minutes."""
    nodes: NodeOverhead = field(default_factory=NodeOverhead)
    """Node overhead around each forward pass."""
    llamacpp: bool = True
    """Whether to compare the unmodified target with llama.cpp, if that is installed."""
    llamacpp_prompts: int = 12
    """Prompts to run in each llama.cpp mode."""
    temperature: float = 0.0
    """If above 0, also sample the unmodified target at this temperature, at the first round-trip time."""
    earlier: tuple[Prompt, ...] | None = None
    """If set, prime a drafter that reuses past responses with these prompts. Then measure it on the tool-call prompts,
    or on all prompts if there are none."""

    @classmethod
    def usual(cls, model: str, drafters: tuple[str, ...]) -> Plan:
        """Return default settings that take a few minutes for this model."""
        if not is_large(model):
            return cls(model, drafters)
        return cls(model, drafters, layers_times=(1,), prompts=13, llamacpp_prompts=6)

    def prompts_for(self, times: int, there: int) -> int:
        """Return how many prompts to run: few, if each takes most of a minute.

        :param times: the layer multiplier.
        :param there: the number of available prompts.
        """
        if self.prompts is None:
            return min(there, 24 if times < 5 else 12 if times < 20 else 6)
        return min(there, self.prompts or there)


@dataclass(slots=True)
class Cell:
    """Per-prompt results for one target size and one round-trip time."""

    layers_times: int
    rtt: float
    kinds: list[str]
    """The class of each prompt."""
    alone: list[TimedResponse] = field(default_factory=list)
    """Responses generated without drafts."""
    drafted: list[TimedResponse] = field(default_factory=list)
    same: list[bool] = field(default_factory=list)
    """Whether both responses matched the unmodified target's output."""
    temperature: float = 0.0

    @property
    def timed(self) -> list[int]:
        """Indices of the prompts that can be timed: their responses have more than one block. Raises UsageError."""
        pairs = enumerate(zip(self.alone, self.drafted))
        if found := [at for at, (one, other) in pairs if one.seconds_per_token and other.seconds_per_token]:
            return found
        raise UsageError(
            "every response arrived all at once, so decoding speed cannot be measured; request longer ones"
        )

    @property
    def speedups(self) -> list[float]:
        return [self.alone[at].seconds_per_token / self.drafted[at].seconds_per_token for at in self.timed]

    def document(self) -> dict[str, Any]:
        """Return this cell's entry in the ``--json`` report."""
        speedups, kinds = self.speedups, [self.kinds[at] for at in self.timed]
        alone, drafted = ([some[at] for at in self.timed] for some in (self.alone, self.drafted))
        first = [1e3 * (response.figures["ttft_s"] or 0.0) for response in self.drafted]

        def mean(name: str) -> float | None:
            values = [value for response in self.drafted if (value := response.figures[name]) is not None]
            return round(statistics.fmean(values), 3) if values else None

        return {
            "layers_times": self.layers_times,
            "rtt_ms": self.rtt,
            "temperature": self.temperature,
            "prompts": len(self.drafted),
            "speedup_over_classes": over_classes(by_class(kinds, speedups)),
            "speedup": quartiles(speedups) | {"least": round(min(speedups), 3)},
            "speedup_by_class": by_class(kinds, speedups),
            "speedup_by_prompt": [round(value, 3) for value in speedups],
            "alone_ms_per_token": quartiles([1e3 * response.seconds_per_token for response in alone]),
            "drafted_ms_per_token": quartiles([1e3 * response.seconds_per_token for response in drafted]),
            "ms_per_token_by_class": by_class(kinds, [1e3 * response.seconds_per_token for response in drafted]),
            **{name: mean(name) for name in ("tokens_per_round", "rows_per_forward", "acceptance", "bytes_per_token")},
            "first_token_ms": quartiles(first),
            "first_token_ms_by_class": by_class(self.kinds, first),
            "first_token_alone_ms": quartiles([1e3 * (response.figures["ttft_s"] or 0.0) for response in self.alone]),
            "same_text": sum(self.same),
        }


@dataclass(slots=True)
class Baseline:
    """llama.cpp on the target's machine: seconds per token while decoding, by mode, prompt by prompt."""

    chosen: Chosen
    pace: dict[str, list[float]] = field(default_factory=dict)

    def ask(self, prompt: Sequence[int], max_tokens: int) -> None:
        """Run the prompt in every mode, and record the times."""
        for engine in self.chosen.engines:
            done = engine.answer(prompt, max_tokens)
            # Count only our own CPU time, as for DSDP's forward passes.
            self.pace.setdefault(engine.name, []).append(done.seconds_per_token * min(1.0, done.share))

    def document(self, kinds: Sequence[str]) -> dict[str, Any]:
        return {
            "weights": self.chosen.weights,
            "threads": self.chosen.threads,
            "prompts": len(self.pace[MODES[0]]),
            "modes": {
                name: {
                    "ms_per_token": quartiles([1e3 * each for each in pace]),
                    "tokens_per_s_by_class": by_class(kinds, [1 / each for each in pace]),
                }
                for name, pace in self.pace.items()
            },
        }


class Bench:
    """Runs the benchmark, one target size at a time."""

    def __init__(self, plan: Plan, prompts: Sequence[Prompt], progress: Progress, clock: Clock) -> None:
        """Raises ModelError, BackendError, UsageError."""
        self.plan, self.progress, self._clock = plan, progress, clock
        self.vocabulary = Vocabulary(plan.model)
        self.kinds = [prompt.kind for prompt in prompts]
        self.ids = [self.vocabulary.encode(prompt) for prompt in prompts]
        self.ids += [self.vocabulary.encode(prompt) for prompt in plan.earlier or ()]
        self.asked = self._contracts(0.0)
        self.cells: list[Cell] = []
        self.sampled: list[Cell] = []
        self.remembering: dict[str, Any] | None = None
        self.baseline: Baseline | None = None
        self._texts: dict[tuple[int, float], tuple[int, ...]] = {}
        """The unmodified target's output, by prompt and temperature."""

    def _contracts(self, temperature: float) -> TextContracts:
        vocabulary = self.vocabulary
        return TextContracts(
            (vocabulary.size, vocabulary.digest), vocabulary.stop_tokens, self.ids, temperature=temperature
        )

    def measure(self, times: int) -> None:
        """Measure one target size at all round-trip times, interleaved per prompt. Raises ScenarioError, StageError."""
        plan, models = self.plan, self._models(times)
        count = plan.prompts_for(times, len(self.kinds))
        cells = [Cell(times, rtt, self.kinds[:count]) for rtt in plan.rtts]
        if plan.temperature and times == 1:
            cells.append(Cell(times, plan.rtts[0], self.kinds[:count], temperature=plan.temperature))
        clusters = []
        for cell in cells:
            machines = Machines(plan.model, plan.drafters, times, cell.rtt / 1e3, plan.nodes)
            clusters.append(SimulatedCluster(machines, models, self._contracts(cell.temperature)))
            clusters[-1].ask(0, WARM_UP_TOKENS, len(plan.drafters))
        baseline_tokens = min(
            BASELINE_TOKENS // 2 if times >= 20 or is_large(plan.model) else BASELINE_TOKENS, plan.max_tokens
        )
        for prompt in range(count):
            self.progress(f"target x{times}", prompt, count)
            alone = clusters[0].ask(prompt, baseline_tokens, 0)
            for cluster, cell in zip(clusters, cells):
                cell.alone.append(alone)
                cell.drafted.append(cluster.ask(prompt, plan.max_tokens, len(plan.drafters)))
            if times == 1 and self.baseline is not None and prompt < self.plan.llamacpp_prompts:
                self.baseline.ask(self.ids[prompt], plan.max_tokens)
        self.progress(f"target x{times}", count, count)
        self._compare(cells, models)
        if times == 1 and plan.earlier is not None:
            self.remembering = self._measure_history_drafter(cells[0], models)
        self.cells += [cell for cell in cells if not cell.temperature]
        self.sampled += [cell for cell in cells if cell.temperature]

    def _measure_history_drafter(self, without: Cell, models: LiveModels) -> dict[str, Any]:
        """Measure a drafter that reuses past responses. It starts empty and sees no prompt twice, which would cheat."""
        plan, drafters = self.plan, len(self.plan.drafters)
        machines = Machines(plan.model, plan.drafters, 1, without.rtt / 1e3, plan.nodes)
        cluster = SimulatedCluster(machines, models, self.asked, HistoryFleet)
        earlier, tokens = range(len(self.kinds), len(self.ids)), 0
        for prompt in earlier:
            self.progress("earlier answers", prompt - earlier.start, len(earlier))
            tokens += len(cluster.ask(prompt, plan.max_tokens, drafters).tokens)
        tools = [at for at, kind in enumerate(without.kinds) if kind == "tools"] or range(len(without.kinds))
        indices = list({tuple(self.ids[at]): at for at in tools}.values())
        cell = Cell(1, without.rtt, [without.kinds[at] for at in indices], [without.alone[at] for at in indices])
        cell.drafted = [cluster.ask(at, plan.max_tokens, drafters) for at in indices]
        cell.same = [tuple(response.tokens) == self._texts[at, 0.0] for at, response in zip(indices, cell.drafted)]
        return cell.document() | {"earlier_tokens": tokens}

    def _models(self, times: int) -> LiveModels:
        models = LiveModels(self._clock)
        if times == 1 and shares_prefixes((target := models.target(Live(self.plan.model), "model")).backend):
            executor = CachedPrefillExecutor(target.backend, self._clock)
            models = LiveModels(executor.clock)
            models.seat(self.plan.model, replace(target, executor=executor))
        return models

    def _compare(self, cells: Sequence[Cell], models: LiveModels) -> None:
        """Compare every response with the unmodified target's output, decoded without nodes."""
        wanted = {(prompt, cell.temperature): None for cell in cells for prompt in range(len(cell.drafted))}
        if missing := [key for key in wanted if key not in self._texts]:
            plain, max_tokens = models.target(Live(self.plan.model), "model"), self.plan.max_tokens
            contracts = [
                self._contracts(temperature).of(Request(prompt, 0.0, 0, 1, max_tokens), False)
                for prompt, temperature in missing
            ]
            begin = [plain.executor.begin] if isinstance(plain.executor, CachedPrefillExecutor) else []
            self._texts |= zip(missing, decode_side_by_side(plain.backend, contracts, self.progress, *begin))
        for cell in cells:
            for prompt, (alone, response) in enumerate(zip(cell.alone, cell.drafted)):
                baseline_matches = tuple(alone.tokens) == self._texts[prompt, 0.0][: len(alone.tokens)]
                cell.same.append(baseline_matches and tuple(response.tokens) == self._texts[prompt, cell.temperature])

    def over_llamacpp(self) -> dict[str, float]:
        """Return DSDP's tokens per second relative to llama.cpp's best mode, by prompt class and for "all"."""
        if self.baseline is None:
            return {}
        cell = next(cell for cell in self.cells if cell.layers_times == 1)
        llamacpp_rates = [[1 / each for each in pace] for pace in self.baseline.pace.values()]
        num_prompts = len(llamacpp_rates[0])
        timed = [at for at in cell.timed if at < num_prompts]
        dsdp_rates = [[1 / some[at].seconds_per_token for at in timed] for some in (cell.alone, cell.drafted)]
        return over(
            [cell.kinds[at] for at in timed], dsdp_rates, [[rates[at] for at in timed] for rates in llamacpp_rates]
        )


def bench_apart(
    plan: Plan, prompts: Sequence[Prompt], progress: Progress, clock: Clock = time.thread_time
) -> dict[str, Any]:
    """Return the ``--json`` report. Raises ScenarioError, StageError, ModelError, BackendError, UsageError.

    :param clock: times the forward passes; see :class:`LiveModels`.
    """
    bench = Bench(plan, prompts, progress, clock)
    begin, spent = time.perf_counter(), time.process_time()
    left_out = ""
    with ExitStack() as stack:
        if plan.llamacpp and 1 in plan.layers_times and bench.vocabulary.files.dense:
            left_out = missing()
            if not left_out:
                progress("llama.cpp", 0, 1)
                context = context_for(bench.ids[: min(plan.llamacpp_prompts, len(prompts))], plan.max_tokens)
                opened = open_llamacpp(bench.vocabulary, plan.drafters, (1,), bench.ids[0], context=context)
                bench.baseline = Baseline(stack.enter_context(opened))
        for times in plan.layers_times:
            with reduced_gc():
                bench.measure(times)
    share = (time.process_time() - spent) / (time.perf_counter() - begin)
    by_rtt = {
        f"{rtt:g}": {
            str(cell.layers_times): quartiles(cell.speedups)["median"] for cell in bench.cells if cell.rtt == rtt
        }
        for rtt in plan.rtts
    }
    first = [cell for cell in bench.cells if cell.rtt == plan.rtts[0]]
    cells, sampled = ([cell.document() for cell in some] for some in (bench.cells, bench.sampled))
    remembering = [bench.remembering] if bench.remembering else []
    return {
        "headline": {
            "speedup": cells[0]["speedup_over_classes"],
            "chat": cells[0]["speedup_by_class"].get("chat"),
            "first_token_ms": cells[0]["first_token_ms"]["median"],
            "simulated": SIMULATED,
        },
        "model": bench.vocabulary.name,
        "draft_models": list(plan.drafters),
        "max_tokens": plan.max_tokens,
        "layers_times_note": NOTE,
        "speedup_apart": by_rtt[f"{plan.rtts[0]:g}"],
        "speedup_apart_least": {str(cell.layers_times): round(min(cell.speedups), 3) for cell in first},
        "speedup_apart_by_rtt": by_rtt,
        "over_llamacpp": bench.over_llamacpp(),
        "nodes_s": {"verifier": dict(plan.nodes.verifier), "drafter": dict(plan.nodes.drafter)},
        "identical": all(cell["same_text"] == cell["prompts"] for cell in (*cells, *sampled, *remembering)),
        "processor_share": round(share, 3),
        "cells": cells,
        "cells_sampled": sampled,
        "cells_remembering": remembering,
        "llamacpp": None if bench.baseline is None else bench.baseline.document(bench.kinds),
        "missing": left_out,
    }
