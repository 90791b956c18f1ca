"""A simulated server with phone drafters: real role state machines, and mock models with simulated latency.

``python -m tests.core.phones`` prints the speedup from phones over target-only decoding.
"""

from __future__ import annotations

import random
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, replace
from itertools import product
from typing import Any

from dsdplab.simulator.plan.acceptance import IidProcess
from dsdplab.simulator.plan.oracle import VOCABULARY, DraftOracle, prompt_of, seed_of, token_at, walk
from dsdplab.simulator.world import SimLink, SimNode, World
from dsdproto import _testing
from dsdproto.effects import Computed, Received
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.roles.client import Client, Clients, Committed, Completed, SessionItem
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.work import DraftDone, DraftWork, VerifyDone, VerifyWork
from dsdproto.wire.messages import ModelOffer

SERVER, CLIENT = "server", "client"
DIGEST = bytes(32)


@dataclass(frozen=True)
class Device:
    """A model's latencies in seconds, and the acceptance rate of each of its top choices."""

    step: float
    """a forward pass with one row"""
    row: float
    """each further row"""
    reading: float
    """prefill, per token"""
    rates: tuple[float, ...] = (0.78, 0.08, 0.04)
    jitter: float = 0.0
    """relative variation of each latency, in both directions"""


LARGE_TARGET, FAST_LARGE_TARGET = Device(0.207, 0.017, 0.033), Device(0.142, 0.008, 0.016)
"""SmolLM2-1.7B on one core, on two different machines."""
MEDIUM_TARGET = Device(0.051, 0.003, 0.009)
"""SmolLM2-360M on a core."""
SLOW_GPU, GPU = Device(0.040, 0.00006, 0.00012), Device(0.015, 0.00006, 0.00012)
BROWSER, SLOW_BROWSER, NATIVE = Device(0.016, 0.006, 0.006), Device(0.070, 0.030, 0.030), Device(0.008, 0.002, 0.002)
"""SmolLM2-135M in a browser, in a low-end phone's browser, and in the built-in engine."""


class Model:
    """A mock model that returns the output of the planner's oracles, with a simulated duration."""

    def __init__(self, device: Device, luck: int) -> None:  # `luck` is the random seed.
        self.device, self.oracle = device, DraftOracle(IidProcess(device.rates, luck), 0)
        self.cached_tokens: dict[Hashable, int] = {}
        self.rng = random.Random(luck)

    def seconds(self, rows: int, prefill_tokens: int) -> float:
        device = self.device
        seconds = prefill_tokens * device.reading + (device.step + (rows - 1) * device.row if rows else 0.0)
        return seconds * (1.0 + self.rng.uniform(-device.jitter, device.jitter))

    def draft(self, work: DraftWork) -> DraftDone:
        rows = prefill_tokens = 0
        for item in work.expand:
            # The last token of an ADVANCE counts as the root's row.
            prefill_tokens += max(len(item.prefix) - 1 - self.cached_tokens.get(item.session, 0), 0)
            rows += len(item.nodes)
            depths = [len(item.prefix)]
            for parent, token in zip(item.parents, item.tokens):
                depths.append(depths[parent] + 1 if token % 2 == 0 else 0)
            self.cached_tokens[item.session] = max(
                self.cached_tokens.get(item.session, 0), depths[0], *[depths[n] for n in item.nodes]
            )
        return DraftDone(tuple(map(self.oracle.expand, work.expand)), self.seconds(rows, prefill_tokens))

    def verify(self, work: VerifyWork) -> VerifyDone:
        rows, prefill_tokens, prefilled, walks = 0, 0, None, []
        for item in work.score:
            walked, path = walk(item)
            walks.append(walked)
            rows += max(len(item.prefix) - self.cached_tokens.get(item.session, 0), 1) + len(item.tokens)
            self.cached_tokens[item.session] = len(item.prefix) + path
        if work.prefill is not None:
            before = self.cached_tokens.get(work.prefill.session, 0)
            prefilled = self.cached_tokens[work.prefill.session] = min(
                len(work.prefill.prefix), before + work.prefill.budget
            )
            prefill_tokens = prefilled - before
        return VerifyDone(tuple(walks), prefilled, rows, self.seconds(rows, prefill_tokens))


class TimedWorld(World):
    """Jobs last as long as their results report. Two jobs that share the server's core run at half speed."""

    def __init__(self, one_core: bool) -> None:
        super().__init__()
        self.one_core = one_core
        self.jobs: dict[Any, list[Any]] = {}  # [remaining seconds, start time, result]
        self.updated_at = 0.0

    def compute(self, node: SimNode, job: Any, result: Any, took: float) -> None:
        seconds = node.run[job[0]][0].seconds  # type: ignore[attr-defined]
        if node.name != SERVER or not self.one_core:
            super().compute(node, job, replace(result, seconds=seconds), seconds)
            return
        self._advance_jobs()
        self.jobs[job] = [seconds, self.now, result]
        self._schedule_finish()

    def send(self, node: SimNode, number: int, channel: int, message: Any) -> None:
        """Bypass the codec, which would dominate the run time."""
        link = self._by_end[node.name, number]
        name, end = link.ends[1 - link.side(node.name)]
        self.log.append((self.now, node.name, name, message))
        self.at(self.now + link.delay, lambda: link.up and self.nodes[name].handle(Received(end, channel, message)))

    def _advance_jobs(self) -> None:
        for each in self.jobs.values():
            each[0] -= (self.now - self.updated_at) / len(self.jobs)
        self.updated_at = self.now

    def _schedule_finish(self) -> None:
        if self.jobs:
            self.at(
                self.now + max(min(each[0] for each in self.jobs.values()), 0.0) * len(self.jobs), self._finish_jobs
            )

    def _finish_jobs(self) -> None:
        self._advance_jobs()
        for job, (left, began, result) in list(self.jobs.items()):
            if left < 1e-9:
                del self.jobs[job]
                self._schedule_finish()
                self.nodes[SERVER].handle(Computed(job, replace(result, seconds=self.now - began)))


class TimedExecutor:
    """An executor that records its last job's duration, because nodes overwrite the duration in the result."""

    def __init__(self, run: Any) -> None:
        self.run, self.seconds = run, 0.0

    def __call__(self, work: Any) -> Any:
        done = self.run(work)
        self.seconds = done.seconds
        return done


def _offer(role: Role, name: str) -> ModelOffer:
    verifies = role is Role.VERIFIER
    profile = {"profile": DIGEST, "profile_text": "oracle"} if verifies else {}
    return ModelOffer(
        role=int(role), name=name, vocabulary_size=VOCABULARY, vocabulary_digest=DIGEST, max_context=8192, **profile
    )


class HomeCluster:
    """A home cluster: a server that leads and verifies, an optional local drafter (``own``), and remote drafters.

    All drafters use the same model, so their drafts match to the extent that their ``rates`` do.

    :param luck: the random seed.
    """

    def __init__(
        self, target: Device, own: Device | None = None, *, one_core: bool = False, luck: int = 1, **config: Any
    ) -> None:
        self.world, self.luck = TimedWorld(one_core), luck
        self.clients = Clients()
        self.blocks: dict[bytes, list[tuple[float, int]]] = {}
        """arrival times and token counts, by session"""
        self.ends: dict[bytes, Completed] = {}
        self.links: dict[str, SimLink] = {}
        offers = [_offer(Role.VERIFIER, "target"), *[_offer(Role.DRAFTER, "draft")] * (own is not None)]
        machine = NodeMachine(_testing.hello(SERVER, [Role.LEADER, *[Role(each.role) for each in offers]], offers))
        self.leader = machine.roles[Role.LEADER] = Leader(LeaderConfig(**config), machine.channel)
        machine.roles[Role.VERIFIER] = Verifier(VerifierConfig(offers[0]))
        node = SimNode(SERVER, machine, {Role.VERIFIER: (TimedExecutor(Model(target, luck).verify), lambda work: 0.0)})
        if own is not None:
            self._add_drafter(node, own)
        self.world.add(node)
        client = NodeMachine(_testing.hello(CLIENT, [Role.CLIENT], []), {Role.CLIENT: self.clients})
        self.world.add(SimNode(CLIENT, client, on_deliver=self._deliver))
        self.connect(CLIENT, 0.0)

    def _add_drafter(self, node: SimNode, device: Device, **config: Any) -> None:
        node.machine.roles[Role.DRAFTER] = Drafter(DrafterConfig(_offer(Role.DRAFTER, "draft"), **config))
        node.run[Role.DRAFTER] = TimedExecutor(Model(device, self.luck).draft), lambda work: 0.0

    def join(self, name: str, device: Device, rtt: float = 0.005, guest: bool = True, **config: Any) -> HomeCluster:
        """Add a drafter. A browser drafter expands one node per step."""
        hello = _testing.hello(name, [Role.DRAFTER], [_offer(Role.DRAFTER, "draft")])
        node = SimNode(name, NodeMachine(hello), guest=guest)
        self._add_drafter(node, device, **({} if device is NATIVE else {"expansions": 1}) | config)
        self.world.add(node)
        self.connect(name, rtt)
        return self

    def connect(self, name: str, rtt: float = 0.005) -> None:
        self.links[name] = self.world.connect(name, SERVER, rtt / 2)

    def open(self, tokens: int, guest: str | None = None, prompt: int = 60, drafters: int = 8) -> bytes:
        """Open a session. The n-th session has the same random draws in every cluster."""
        number, node = len(self.blocks), self.world.nodes[CLIENT]
        session, link = number.to_bytes(16, "big"), self.links[CLIENT].ends[0][1]
        contract = _testing.contract(prompt_of(prompt), tokens, (VOCABULARY, DIGEST), seed=seed_of(number, prompt))
        contract = replace(contract, sampling=replace(contract.sampling, temperature=1 << 16))
        client = Client(session, contract, drafters, True, guest=guest and _testing.node_id(guest))
        self.blocks[session] = []
        effects = self.clients.open(client, link, node.machine.channel(link))
        node.perform(node.machine.perform(Role.CLIENT, effects, self.world.now))
        return session

    def finish(self, session: bytes) -> float:
        """Finish the session, and return its seconds per token after the first block."""
        assert self.world.run(lambda: session in self.ends)
        (began, _), *later = self.blocks[session]
        return (later[-1][0] - began) / sum(count for _, count in later)

    def seconds_per_token(self, tokens: int, guest: str | None = None, times: int = 1, **more: int) -> float:
        """Return the seconds per token over ``times`` consecutive responses."""
        return mean(self.finish(self.open(tokens, guest, **more)) for _ in range(times))

    def _deliver(self, item: SessionItem) -> None:
        match item.item:
            case Committed(position, tokens, _):
                assert tokens == tuple(map(token_at, range(position, position + len(tokens))))
                self.blocks[item.session].append((self.world.now, len(tokens)))
            case Completed() as end:
                self.ends[item.session] = end


def mean(values: Iterable[float]) -> float:
    listed = list(values)
    return sum(listed) / len(listed)


def first_response_speedup(target: Device, phone: Device, rtt: float, homes: int = 8) -> float:
    """Return the speedup of a new leader's first short response, over ``homes`` clusters."""
    clusters = [HomeCluster(target, luck=1 + 7919 * number).join("phone", phone, rtt) for number in range(homes)]
    return target.step / mean(home.seconds_per_token(64, "phone") for home in clusters)


if __name__ == "__main__":
    print("ms a token, ms a draft token: first answer / five in a row, at round trips of 5 and 100 ms")
    for target, phone in product(
        (LARGE_TARGET, FAST_LARGE_TARGET, MEDIUM_TARGET, GPU), (BROWSER, SLOW_BROWSER, NATIVE)
    ):
        cells = [
            f"{first_response_speedup(target, phone, rtt):.2f} / "
            f"{target.step / HomeCluster(target).join('phone', phone, rtt).seconds_per_token(120, 'phone', 5):.2f}"
            for rtt in (0.005, 0.1)
        ]
        print(f"{1000 * target.step:3.0f}, {1000 * phone.step:2.0f}:", *cells, sep="   ")
