"""Role state machines for nodes whose layers change, on a simulated network that has no events while idle.

Each node runs a cheap, deterministic test model: all of it, its first layers as a pipeline head, or later layers as a
pipeline stage.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any

from dsdplab.simulator._split_model import SimulatedHead, SimulatedStage
from dsdplab.simulator.cluster import MODEL, MODEL_SEED, VOCABULARY, _hello, _layers, _offer, model_of, node_id
from dsdplab.simulator.disk import Disk
from dsdplab.simulator.host import SimNode
from dsdplab.simulator.network import Conditions, Dialing, FaultyWorld
from dsdplab.simulator.scenario import CLIENT
from dsdplab.simulator.tables import TableDrafter as TestModelDrafter
from dsdplab.simulator.tables import TableVerifier as StatelessVerifier
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.roles._pipeline_stages import Group, GroupConfig
from dsdproto.roles.client import Clients
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.roles.head import Head
from dsdproto.roles.layout import Layout
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.roles.stage import Stage
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.voter import Voter, VoterConfig
from dsdproto.roles.work import VerifyWork
from dsdproto.testmodel import LAYERS, TestModel
from reference_nodes.cluster.placement import Span

ALL_LAYERS = (0, LAYERS)
PEER_TIMEOUT_S = 4.0
"""Seconds of silence after which a machine is considered lost."""
MAX_RECONNECT_S = 1.0
"""Maximum seconds to reconnect a link."""
STEP_S = 0.002
"""Duration in seconds of a message, a disk sync, and any work other than a forward pass."""
KV_CACHE_SLOTS = 1 << 16
DRAFT_MODEL = TestModel(VOCABULARY, MODEL_SEED, agreement_q16=52429, drafter=1)
LEADER_CONFIG = LeaderConfig(gather_for=0.0)


class Lan(FaultyWorld):
    """A fully connected network. An unreachable node is redialed only once it is reachable again."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__(
            rng,
            Conditions(
                heartbeat=PEER_TIMEOUT_S,
                redial=MAX_RECONNECT_S - 4 * STEP_S,
                redial_longest=MAX_RECONNECT_S - 4 * STEP_S,
            ),
        )
        self.forward = STEP_S
        """Seconds per verifier forward pass."""
        self.partitioned: frozenset[str] = frozenset()
        """The partitioned machines, which can reach each other but not the others or the client."""
        self.contexts: dict[str, int] = {}
        """The context length that each machine's memory allows for the whole model."""
        self.clients = Clients()
        self.add(SimNode(CLIENT, NodeMachine(_hello(CLIENT, (Role.CLIENT,), (), 0), {Role.CLIENT: self.clients})))

    def add_machine(self, name: str, on_durable: Callable[[SimNode, Any], None]) -> None:
        """Add a machine on the client's side of any partition, without starting it."""
        others = list(self.nodes)
        machine = NodeMachine(_hello(name, (Role.VOTER,), (), 0))
        node = self.nodes[name] = SimNode(name, machine, alive=False, disk=Disk(lambda: STEP_S, on_durable=on_durable))
        node.world = self
        for other in others:
            self.join(name, other, STEP_S, STEP_S)
            if other in self.partitioned:
                self.block_all([(name, other), (other, name)])

    def partition(self, away: Collection[str]) -> None:
        """Partition these machines from the rest, and reconnect any that were partitioned before."""
        before, self.partitioned = self.partitioned, frozenset(away)
        for sender, receiver in self._roads:  # each direction of each link
            was, cut = (sender in before) != (receiver in before), (sender in away) != (receiver in away)
            if was != cut:
                (self.block if cut else self.unblock)(sender, receiver)
        self._dial_again()

    def reaches(self, one: str, other: str) -> bool:
        """Return whether both nodes are running and on the same side of the partition."""
        return (
            self.nodes[one].alive
            and self.nodes[other].alive
            and (one in self.partitioned) == (other in self.partitioned)
        )

    def head(self, name: str) -> Head | None:
        """Return the machine's verifier if it is a head, which holds only the first layers of a split model."""
        verifier = self.nodes[name].machine.roles.get(Role.VERIFIER)
        return verifier if isinstance(verifier, Head) else None

    def serves(self, name: str) -> bool:
        """Return whether the machine has a verifier with access to all layers."""
        head = self.head(name)
        return Role.VERIFIER in self.nodes[name].machine.roles if head is None else head.group.ready

    def longest_context(self) -> int:
        """Return the longest context that the client can be served with now, or 0 if the model is unavailable."""
        serving = [node for name, node in self.nodes.items() if self.reaches(CLIENT, name) and self.serves(name)]
        offers = [offer for node in serving for offer in node.machine.hello.models if offer.role == Role.VERIFIER]
        return max((offer.max_context for offer in offers), default=0)

    def take_roles(self, name: str, layers: Span | None, drafts: bool) -> None:
        """Start a machine's node with these layers. If it is already running, its links drop and reconnect."""
        node = self.nodes[name]
        if node.alive:
            self.kill(name, kept=1 << 16, silent=False)
        roles, offers = [Role.VOTER], []
        target = _offer(Role.VERIFIER, MODEL, 0)
        if layers == ALL_LAYERS:
            target = replace(target, max_context=self.contexts.get(name, target.max_context))
        if drafts and layers in (None, ALL_LAYERS):
            roles.append(Role.DRAFTER)
            offers.append(_offer(Role.DRAFTER, DRAFT_MODEL.name, 0))
        if layers is not None:
            roles += [Role.STAGE] if layers[0] else [Role.LEADER, Role.VERIFIER]
            offers += [_layers(*layers, KV_CACHE_SLOTS)] if layers[0] else [target] if layers == ALL_LAYERS else []
        machine = NodeMachine(_hello(name, tuple(sorted(roles)), tuple(offers), node.life))
        voter = machine.roles[Role.VOTER] = Voter(VoterConfig(), node_id(name))
        voter.restore(record for role, record in node.stored if role is Role.VOTER)
        if Role.DRAFTER in roles:
            machine.roles[Role.DRAFTER] = Drafter(DrafterConfig(offers[0]))
            node.run[Role.DRAFTER] = TestModelDrafter(DRAFT_MODEL).run, self._duration
        if Role.STAGE in roles:
            machine.roles[Role.STAGE] = Stage(tuple(offers))
            node.run[Role.STAGE] = SimulatedStage().run, self._duration
        elif layers is not None:
            machine.roles[Role.VERIFIER] = self._verifier(node, machine, layers[1], VerifierConfig(target))
            machine.roles[Role.LEADER] = Leader(LEADER_CONFIG, machine.channel)
        self.restart(name, machine)
        node.perform(machine.perform(Role.VOTER, voter.wake(node.now), node.now))
        self._dial_again()

    def _verifier(self, node: SimNode, machine: NodeMachine, local_layers: int, config: VerifierConfig) -> Verifier:
        if local_layers == LAYERS:
            node.run[Role.VERIFIER] = StatelessVerifier(model_of(0)).run, self._duration
            return Verifier(config)
        executor = SimulatedHead(model_of(0), local_layers)
        node.run[Role.VERIFIER] = executor.run, self._duration

        def complete(layout: Layout) -> VerifierConfig:
            executor.cut(layout)
            return config

        group = Group(GroupConfig(_layers(0, local_layers, KV_CACHE_SLOTS), LAYERS), machine.channel)
        return Head(config, group=group, complete=complete)

    def _duration(self, work: Any) -> float:
        return self.forward if isinstance(work, VerifyWork) else STEP_S

    def _dial(self, dialing: Dialing, attempt: int) -> None:
        if attempt != dialing.attempt:
            return
        if self._reachable(dialing):
            super()._dial(dialing, attempt)
        else:
            dialing.failures = 1  # Marks it for _dial_again.

    def _dial_again(self) -> None:
        for dialing in self._dialings.values():
            if dialing.failures and self._reachable(dialing):
                dialing.failures = 0
                self._redial(dialing)
