"""``dsdp bench prefill``: time to first token for a long prompt, on one machine and with pipelined prefill.

The real state machines and models take turns in this process. Each machine's clock advances by the time that its own
work took. The links are simulated. Each extra machine is a pipeline stage that runs a range of the model's layers.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from typing import Any

from dsdplab.bench._mix import HELD_OUT
from dsdplab.bench.state_world import (
    GIGABIT,
    LINK_DELAY_S,
    NUM_COMPARED_ROWS,
    ShapedNetwork,
    StubLeader,
    Target,
    cipher_cost,
    hello_of,
)
from dsdplab.simulator.host import SimNode
from dsdplab.simulator.world import SimLink
from dsdpmodels.base import TreeRequest
from dsdpmodels.compute import ONE_THREAD
from dsdpmodels.loading import layers_of
from dsdproto import _testing
from dsdproto._testing import node_id
from dsdproto.effects import Send
from dsdproto.node import NodeMachine
from dsdproto.prefix import short_digest
from dsdproto.registry import Role
from dsdproto.roles.stage import Stage
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.session import chain_of
from dsdproto.wire.messages import Assign, Verify
from reference_nodes.cli.output import table
from reference_nodes.control.prefill_assist import choose_assist_layers
from reference_nodes.errors import UsageError
from reference_nodes.runtime.offers import LoadedTarget, load_verifier
from reference_nodes.runtime.stage_loading import LoadedStage, load_layer_range, pipeline_of
from reference_nodes.text.vocabulary import Vocabulary

VERIFIER, LEADER = "verifier", "leader"
SIMULATED = "Forward passes are measured, one machine at a time. The links are simulated."
MAX_DRIFT_RATIO = 1.03
"""Ratio of speedup to mean busy machines above which the report warns that the timings have drifted."""
DRIFT_WARNING = (
    "\nnote: the same work took longer in the first run than in a later one, so 'times as soon' is too high there. "
    "It cannot exceed the mean number of machines at work."
)


@dataclass(slots=True)
class _TimedExecutor(Target):
    """Wraps any executor and times it by its thread's CPU time."""

    results: list[Any] = field(default_factory=list)
    spent: float = 0.0
    """Total CPU seconds so far."""

    def took(self, work: Any) -> float:
        """Run the work and return its CPU time in seconds."""
        begin, cpu_begin = time.perf_counter(), time.thread_time()
        self.results.append(self.loaded.executor.run(work))
        self.seconds += time.perf_counter() - begin
        cpu_s = time.thread_time() - cpu_begin
        self.spent += cpu_s
        return cpu_s

    def result(self, work: Any) -> Any:
        """Return the result that was stored when the work was timed."""
        return self.results.pop()


class _Lan(ShapedNetwork):
    """A simulated network in which every link between verifier and stages has limited bandwidth."""

    def _carries_state(self, link: SimLink) -> bool:
        """Return whether the bandwidth limit applies to this link."""
        return LEADER not in (link.ends[0][0], link.ends[1][0])


class PrefillCluster:
    """A verifier, its stages and a stub leader that only sends requests, on links of `gigabits` Gbit/s."""

    def __init__(self, target: LoadedTarget, stages: Sequence[LoadedStage], gigabits: float) -> None:
        self.timed = timed = [_TimedExecutor(each) for each in (target, *stages)]  # type: ignore[arg-type]
        self.target, self.world, self._listener = target, _Lan(gigabits * GIGABIT, cipher_cost(), timed), StubLeader()
        machine = NodeMachine(hello_of(VERIFIER, Role.VERIFIER, target.offer))
        self.verifier = Verifier(VerifierConfig(target.offer), pipeline=pipeline_of(target, machine.channel))
        machine.roles[Role.VERIFIER] = self.verifier
        self.world.add(SimNode(VERIFIER, machine, run={Role.VERIFIER: (timed[0].result, timed[0].took)}))
        self.world.add(SimNode(LEADER, NodeMachine(hello_of(LEADER, Role.LEADER), {Role.LEADER: self._listener})))
        self.world.connect(LEADER, VERIFIER, LINK_DELAY_S)
        self.stages = [f"stage-{number}" for number in range(len(stages))]
        for name, stage, timer in zip(self.stages, stages, timed[1:]):
            machine = NodeMachine(hello_of(name, Role.STAGE, stage.offer), {Role.STAGE: Stage((stage.offer,))})
            self.world.add(SimNode(name, machine, run={Role.STAGE: (timer.result, timer.took)}))
            self.world.connect(name, VERIFIER, LINK_DELAY_S)

    def ask(self, prompt: tuple[int, ...], midway: Callable[[], None] | None = None) -> tuple[float, str]:
        """Return the seconds to first token, and a digest of the logits after the prompt and after a draft.

        :param midway: called once half of the prompt has been prefilled through the pipeline.
        """
        world, offer, verdicts = self.world, self.target.offer, self._listener.verdicts
        leader, link = world.nodes[LEADER].machine, self._listener.links[node_id(VERIFIER)]
        contract = _testing.contract(prompt, 2, (offer.vocabulary_size, offer.vocabulary_digest))
        channel, chain, begin, before = leader.channel(link), chain_of(contract), world.now, len(verdicts)
        assign = Assign(session=bytes(16), contract=contract, committed=())
        verify = Verify(round=1, position=chain.position, base=short_digest(chain.digest), tokens=())
        world.perform(LEADER, leader.perform(Role.LEADER, [Send(link, channel, it) for it in (assign, verify)], begin))
        if midway is not None:
            sessions = self.verifier.sessions.values()
            world.run(lambda: len(verdicts) > before or any(2 * each.piped > len(prompt) for each in sessions))
            midway()
        world.run(lambda: len(verdicts) > before)
        key, draft = list(self.verifier.sessions)[-1], prompt[1:NUM_COMPARED_ROWS]
        (rows,) = self.target.backend.score([TreeRequest(key, prompt, draft, range(len(draft)))])
        digest = sha256(b"".join(rows.row(node).tobytes() for node in range(len(rows)))).hexdigest()
        self.target.backend.release(key)
        return verdicts[-1] - begin, digest


def long_prompt(model: str, tokens: int) -> tuple[int, ...]:
    """Return the last ``tokens`` tokens of a long benchmark prompt, repeated if it is too short."""
    text = Vocabulary(model).encode(HELD_OUT.prompts()[12])
    return tuple((text * (1 + tokens // len(text)))[-tokens:])


def bench_prefill(model: str, tokens: int, limit: int, gigabits: float, say: Callable[[str], None]) -> dict[str, Any]:
    """Measure 1 to ``limit`` machines, then ``limit`` with one killed halfway. Return the ``--json`` report.

    Raises UsageError, ModelError, BackendError.
    """
    target = load_verifier(model, say, compute=ONE_THREAD)
    if pipeline_of(target, lambda link: 0).config is None:
        raise UsageError(f"prefill of {model} cannot be split across machines: it does not run on the built-in engine")
    if tokens >= target.offer.max_context - NUM_COMPARED_ROWS:
        raise UsageError(f"--tokens {tokens}: {model} fits {target.offer.max_context} tokens, including the response")
    prompt = long_prompt(model, tokens)
    ranges, stages = list[tuple[int, int]](), list[LoadedStage]()
    for _ in range(limit - 1):
        ranges.append(choose_assist_layers(layers_of(target.files), ranges))
        stage = load_layer_range(model, "{}:{}".format(*ranges[-1]), say, ONE_THREAD)
        assert isinstance(stage, LoadedStage)
        stages.append(stage)
    runs: list[dict[str, Any]] = []
    for count, killed in [*((count, False) for count in range(1, limit + 1)), *[(limit, True)] * (limit > 1)]:
        say(f"measuring prefill on {count} machine{'s' * (count > 1)}{', of which one is killed' * killed}")
        machines = PrefillCluster(target, stages[: count - 1], gigabits)
        seconds, digest = machines.ask(prompt, partial(machines.world.crash, machines.stages[-1]) if killed else None)
        moved = {"together": machines.verifier.pipeline.positions, "bytes": machines.world.state_bytes}
        spent = sum(each.spent for each in machines.timed)
        times = {"seconds": round(seconds, 3), "at_work": round(spent / seconds, 3)}
        runs.append({"machines": count, "killed": killed, **times, "logits": digest, **moved})
    for run in runs:
        run["times_as_soon"] = round(runs[0]["seconds"] / run["seconds"], 3)
    return {
        "model": target.offer.name,
        "tokens": tokens,
        "gigabits": gigabits,
        "runs": runs,
        "identical": len({run["logits"] for run in runs}) == 1,
        "simulated": SIMULATED,
    }


def prefill_text(report: dict[str, Any]) -> str:
    """Format the report as text."""
    rows = [
        (
            f"{run['machines']}{', one killed halfway' * run['killed']}",
            f"{run['seconds']:.1f}",
            f"{run['times_as_soon']:.2f}",
            f"{run['at_work']:.2f}",
            run["together"],
            f"{run['bytes'] / 1e6:.0f}",
        )
        for run in report["runs"]
    ]
    head = ("machines", "first token, s", "times as soon", "machines at work", "positions together", "MB on links")
    same = "All have the same logits." if report["identical"] else "NOT THE SAME LOGITS."
    title = f"{report['model']}, {report['tokens']} tokens, one thread a machine, {report['gigabits']:g} Gbit/s"
    drifted = any(run["times_as_soon"] > MAX_DRIFT_RATIO * run["at_work"] for run in report["runs"])
    return f"{title}\n\n{table(head, rows)}\n\n{same} {report['simulated']}{DRIFT_WARNING * drifted}"
