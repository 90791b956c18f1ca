"""Simulate vLLM with the DSDP plugin and a drafter on the same machine, to predict a live benchmark's results.

vLLM runs forward passes back to back and never waits for drafts: each pass takes those available when it starts.
Drafters learn the new tokens when the pass ends, and learn of a new request after its prefill. The leader, the drafter
and the plugin's verifier adapter (`ExternalVerifier`) are the same state machines as in live nodes. The simulated nodes
slow each other down, as processes on one machine do.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from dsdplab.bench.fidelity_cells import Request, Run
from dsdplab.bench.fidelity_plan import Setting, SharedDevice, SharedMachine, SharingFleet, SharingNode, scenario_of
from dsdplab.simulator.plan import workload
from dsdplab.simulator.plan._device_model import DeviceModel
from dsdplab.simulator.plan.measure import Meter
from dsdplab.simulator.plan.scenario import Device, Group
from dsdplab.simulator.plan.world import PlanNode
from dsdproto.effects import LOCAL_NEAR, Compute, Computed, Effect, Event
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.roles._external_verifier import ExternalVerifier, drafts_after
from dsdproto.roles.client import Client, Clients
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.roles.work import ScoreItem, VerifyDone, VerifyWork, Walked
from dsdproto.wire.messages import Contract
from reference_nodes.engine.process import leader_config
from reference_nodes.engine.shared_drafts import MAX_CHAIN_TOKENS

NODE = "target-0"
MAX_DRAFTED_REQUESTS = 32
"""Maximum concurrent requests with drafts, as in the plugin."""


def predict_engine(setting: Setting, added_rtt: float, clients: int, seed: int) -> Run:
    """Simulate one configuration: every recorded request once, ``clients`` at a time.

    `setting` holds the measured latency profiles and draft acceptance, and `added_rtt` is the extra round-trip time to
    the drafter in seconds. An uncounted warm-up pass runs first, because the live nodes are warm too.
    Raises ScenarioError.
    """
    scenario = scenario_of(setting, added_rtt, clients, seed)
    target, *others = scenario.group
    group = (replace(target, roles=("client", *target.roles)), *others)  # the plugin's node opens the sessions
    shared = SharedMachine(setting.passing, setting.cores)  # the benchmark's own CPU seconds per message, and cores
    fleet = EngineFleet(
        replace(scenario, group=group),
        seed,
        Meter(scenario.slo),
        tables=setting.tables,
        shared=shared,
        drafts=setting.drafts,
    )
    fleet.build()
    engine = Engine(fleet)
    engine.serve(clients)
    return engine.serve(clients)


@dataclass(slots=True, eq=False)
class EngineNode(SharingNode):
    """The plugin's node. Completed forward passes go to the simulated engine instead of the verifier role."""

    on_forward: Callable[[VerifyDone], None] = field(init=False)

    def handle(self, event: Event) -> None:
        if type(event) is Computed and event.job[0] is Role.VERIFIER:
            self.on_forward(event.result)
        else:
            SharingNode.handle(self, event)


@dataclass(slots=True)
class EngineDevice(SharedDevice):
    """A device on which a prompt is prefilled in the same forward pass that produces its first token.

    The few rows of a decode step are cheap because the pass is memory-bound. With a prompt it is compute-bound, so
    every row after the first costs as much as a prompt token, including the rows of other requests.
    """

    def seconds(
        self,
        rows: int,
        sessions: int,
        context_tokens: int,
        prefill_positions: int,
        luck: Callable[[], float],
        beyond: int = 0,
    ) -> float:
        """Return the duration of a forward pass, in seconds.

        `luck` draws random numbers for timing noise. `beyond` counts the `rows` that are uncached prefix tokens.
        """
        if prefill_positions or beyond:
            return SharedDevice.seconds(self, 1, 1, context_tokens // sessions, prefill_positions + rows - 1, luck)
        return SharedDevice.seconds(self, rows, sessions, context_tokens, 0, luck)


@dataclass(slots=True)
class EngineFleet(SharingFleet):
    """The nodes of a scenario in which the verifier is a vLLM engine."""

    drafts: int = field(kw_only=True)

    def _node(self, name: str, machine: NodeMachine, **options: Any) -> PlanNode:
        if name != NODE:
            return SharingFleet._node(self, name, machine, **options)
        return EngineNode(name, machine, **options, home=self.shared, devices=self.devices)

    def _role(self, role: Role, machine: NodeMachine, group: Group, name: str) -> Any:
        if role is Role.VERIFIER:
            return ExternalVerifier(self._offer(role, group), self.drafts)
        return SharingFleet._role(self, role, machine, group, name)

    def _leader_config(self) -> LeaderConfig:
        return leader_config(self.drafts, MAX_DRAFTED_REQUESTS)

    def _device_model(self, device: Device, role: Role, name: str) -> DeviceModel:
        model = SharingFleet._device_model(self, device, role, name)
        if role is Role.VERIFIER:
            model = self.devices[role] = EngineDevice(self.devices[role].device, self.tables[role])
        return model


@dataclass(slots=True)
class _Stream:
    """One request in the engine."""

    number: int
    session: bytes
    contract: Contract
    submitted_at: float
    """Time of the request."""
    said: tuple[int, ...] = ()
    """Tokens generated so far."""
    drafts: tuple[int, ...] = ()
    """Drafts for the next forward pass."""
    first: float = 0.0
    """Time of the first token."""
    forwards: int = 0

    @property
    def remaining(self) -> int:
        """Number of tokens still to generate."""
        return self.contract.max_tokens - len(self.said)


class Engine:
    """vLLM with the plugin, on a node of a simulated fleet."""

    def __init__(self, fleet: EngineFleet) -> None:
        self._fleet, self._world = fleet, fleet.world
        node = fleet.world.nodes[NODE]
        assert isinstance(node, EngineNode)
        node.on_forward = self._on_forward
        self._node, roles = node, node.machine.roles
        clients, leader, verifier = roles[Role.CLIENT], roles[Role.LEADER], roles[Role.VERIFIER]
        assert isinstance(clients, Clients) and isinstance(leader, Leader) and isinstance(verifier, ExternalVerifier)
        self._clients, self._leader, self._verifier = clients, leader, verifier
        self._running: list[_Stream] = []
        self._finished: list[bytes] = []
        """Finished sessions, whose memory the next forward pass frees."""
        self._done: list[Request] = []
        self._num_submitted = self._concurrency = 0

    def serve(self, clients: int) -> Run:
        """Run every recorded request once. With k clients, the first sends requests 0, k, 2k, ... in sequence."""
        begin, self._done, self._concurrency = self._world.now, [], clients
        for number in range(clients):
            self._submit(number)
        self._forward()
        while self._running:
            self._world.step()
        return Run(tuple(sorted(self._done, key=lambda request: request.number)), self._world.now - begin)

    def _submit(self, number: int) -> None:
        if number < len(self._fleet.recorded):
            now, self._num_submitted = self._world.now, self._num_submitted + 1
            request = workload.Request(number, now, 0, *self._fleet.recorded[number])
            contract = self._fleet.contracts.of(request, quorum=False)
            self._running.append(_Stream(number, self._num_submitted.to_bytes(16, "big"), contract, now))

    def _forward(self) -> None:
        """Start a forward pass over all running requests."""
        if self._running:
            items = tuple(
                ScoreItem(
                    each.session,
                    (*each.contract.prompt, *each.said),
                    each.drafts,
                    tuple(range(len(each.drafts))),
                    each.contract.sampling,
                    (),
                    each.remaining,
                )
                for each in self._running
            )
            self._node.perform([Compute((Role.VERIFIER, 0), VerifyWork(items, None, tuple(self._finished)))])
            self._finished = []

    def _on_forward(self, done: VerifyDone) -> None:
        """Handle a finished forward pass: collect drafts for the next one before announcing the new tokens."""
        now, streams, self._running = self._world.now, self._running, []
        for each, verified in zip(streams, done.walks):
            assert isinstance(verified, Walked)
            each.drafts = self._drafts(each.session, verified.tokens)
            each.said += verified.tokens
            each.forwards += 1
            each.first = each.first or now
            self._report_tokens(each, verified.tokens)
            if each.remaining:
                self._running.append(each)
            else:
                self._finished.append(each.session)
                times = each.first - each.submitted_at, now - each.first
                self._done.append(Request(each.number, len(each.said), *times, each.forwards))
                self._submit(each.number + self._concurrency)
        self._forward()

    def _drafts(self, session: bytes, new_tokens: tuple[int, ...]) -> tuple[int, ...]:
        """Return the part of the best draft chain after ``new_tokens``, which drafters have not seen yet."""
        leader_session = self._leader.sessions.get(session)
        if leader_session is None:
            return ()
        chain = drafts_after(leader_session.trie, self._verifier.ahead(session), MAX_CHAIN_TOKENS)
        known = len(new_tokens)
        return chain[known : known + self._fleet.drafts] if chain[:known] == new_tokens else ()

    def _report_tokens(self, stream: _Stream, new_tokens: tuple[int, ...]) -> None:
        """Report new tokens to the leader, opening the request's DSDP session after its first forward pass."""
        session = stream.session
        if stream.forwards == 1:
            self._verifier.expect(session)
            client = Client(session, stream.contract, 1, False)
            channel = self._node.machine.channel(LOCAL_NEAR)  # the in-process link between this node's roles
            self._perform(Role.CLIENT, self._clients.open(client, LOCAL_NEAR, channel))
        self._perform(Role.VERIFIER, self._verifier.said(session, new_tokens))
        if not stream.remaining:
            self._verifier.forget(session)

    def _perform(self, role: Role, effects: list[Effect]) -> None:
        self._node.perform(self._node.machine.perform(role, effects, self._world.now))
