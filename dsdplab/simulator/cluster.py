"""The nodes of a scenario: members (leader, voter and verifier each), drafters, and the client's node."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any

from dsdplab.simulator._instrumented import WatchedVerifier
from dsdplab.simulator._split_model import SimulatedHead as HeadTable
from dsdplab.simulator._split_model import SimulatedStage as StageTable
from dsdplab.simulator._split_model import rows_in
from dsdplab.simulator._split_model import with_queueing as one_by_one
from dsdplab.simulator.disk import Disk
from dsdplab.simulator.host import Clock, SimNode
from dsdplab.simulator.network import FaultyWorld
from dsdplab.simulator.scenario import CLIENT, DRAFTERS, GUESTS, Numerics, Scenario
from dsdplab.simulator.tables import TableDrafter, TableVerifier
from dsdplab.simulator.targets import WatchedTarget
from dsdpmodels.tm1 import Tm1Target
from dsdproto._testing import contract, hello, node_id
from dsdproto.effects import Key
from dsdproto.node import NodeMachine
from dsdproto.policy._followers import FollowerPolicy as Following
from dsdproto.policy._migration import MigrationCosts as Stay
from dsdproto.policy._migration import Placement
from dsdproto.policy.routing import Candidate, ShortestQueue
from dsdproto.policy.transfer import TransferPolicy
from dsdproto.registry import DIGEST_BYTES, STATE_BLOCK, CommitProfile, Feature, GrammarKind, Role
from dsdproto.roles._pipeline_stages import Group, GroupConfig
from dsdproto.roles.client import Clients
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.roles.head import Head
from dsdproto.roles.layout import Layout
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.roles.stage import Stage
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.voter import Voter, VoterConfig
from dsdproto.roles.work import GrammarWork, LayersWork, VerifyWork
from dsdproto.sampling.grammar import TableEngine
from dsdproto.state.names import TM1_LAYOUT, KvFormat
from dsdproto.testmodel import LAYERS, TestModel
from dsdproto.wire.messages import Contract, Hello, Limits, ModelOffer
from dsdproto.wire.parameters import Parameters, encode_parameters

VOCABULARY = 64
VOCABULARY_DIGEST = bytes(range(32))
MODEL_SEED = 7
MODEL = f"tm-1:v={VOCABULARY},s={MODEL_SEED}"
ROW_SECONDS = 0.0005
OPENING_SECONDS = 0.02
"""Of a grammar."""
ASKED = Parameters(
    engine=TableEngine.name,
    kind=GrammarKind.TABLE,
    grammar=bytes([0b0111, 0, 1, 2, 0, 0b1000, 0, 0, 0, 2, 0b1000, 0, 0, 0, 0]),
    repetition=85197,
    frequency=147456,
    presence=163840,
    min_p=3277,
)
"""Behind a token that is 1 or 2 modulo 4 the grammar forces one or two others; the text has no end."""
ASKED_STOPS = tuple(range(3, VOCABULARY - 1, 4))
"""They leave one token that is 3 modulo 4."""
LIMITS = Limits(max_payload=1 << 20, max_channels=1024, heartbeat_ms=1000)


@dataclass(frozen=True, slots=True)
class Makers:
    """The role machines that members are made of; a mutant swaps one."""

    leader: type[Leader] = Leader
    voter: type[Voter] = Voter


def name_of(node: bytes) -> str:
    return node.rstrip(b"\0").decode()


@lru_cache(maxsize=1 << 10)
def _hello(name: str, roles: tuple[Role, ...], models: tuple[ModelOffer, ...], life: int) -> Hello:
    features = tuple(sorted(int(feature) for feature in Feature))
    instance = life.to_bytes(8, "big")
    return hello(name, roles, models, instance=instance, features=features, limits=LIMITS, agent="simulator")


@lru_cache(maxsize=64)
def _offer(role: Role, name: str, profile: int) -> ModelOffer:
    verifier = role is Role.VERIFIER
    return ModelOffer(
        role=int(role),
        name=name,
        vocabulary_size=VOCABULARY,
        vocabulary_digest=VOCABULARY_DIGEST,
        max_context=4096,
        profile=profile.to_bytes(32, "big") if verifier else None,
        profile_text=f"numbers {profile}" if verifier else None,
        grammars=TableEngine.name if verifier else None,
    )


@lru_cache(maxsize=64)
def _layers(first: int, last: int, slots: int) -> ModelOffer:
    """What a stage offers."""
    offer = _offer(Role.STAGE, MODEL, 0)
    digests = bytes(DIGEST_BYTES * (last - first))
    return replace(offer, max_context=8192, profile_text="tm-1", layers=(first, last), digests=digests, slots=slots)


@lru_cache(maxsize=256)
def model_of(variant: int) -> TestModel:
    """The target as a member with these numbers computes it; 0 is the true one."""
    return TestModel(vocabulary=VOCABULARY, seed=MODEL_SEED + 1000 * variant)


def contract_of(scenario: Scenario, stream: int = 0) -> Contract:
    """What the client asks for. Its streams begin alike."""
    return contract(
        (*scenario.prompt, stream) if stream else scenario.prompt,
        scenario.tokens,
        (VOCABULARY, VOCABULARY_DIGEST),
        temperature=scenario.temperature,
        seed=scenario.sampling_seed,
        stop_tokens=ASKED_STOPS if scenario.constrained else (),
        commit_profile=int(scenario.commit),
        profile=_offer(Role.VERIFIER, MODEL, 0).profile if scenario.pinned else None,
        parameters=encode_parameters(ASKED) if scenario.constrained else None,
    )


@dataclass(frozen=True, slots=True)
class Elsewhere:
    """Any node but the leader's own, which comes first."""

    def choose(self, candidates: Sequence[Candidate], draw: float) -> int:
        return len(candidates) - 1


@dataclass(frozen=True, slots=True)
class Restless(Placement):
    """Moves a session whenever the leader looks, whatever it gains."""

    patience: float = 0.0
    rest: float = 0.0

    def uneven(self, here: float, there: float) -> bool:
        return True

    def pays(self, stay: Stay) -> bool:
        return True


@dataclass(slots=True)
class SimCluster:
    """Builds nodes, and builds them again after a crash."""

    scenario: Scenario
    world: FaultyWorld
    makers: Makers = Makers()
    clients: Clients = field(default_factory=Clients)
    tables: dict[str, HeadTable] = field(default_factory=dict)
    """of the heads, in their present lives"""

    def build(self) -> None:
        """Add and connect everybody."""
        scenario, world = self.scenario, self.world
        rng = random.Random(f"clocks {scenario.seed}")
        for name in scenario.names:
            node = SimNode(name, self._member(name, 0), clock=_clock(rng, scenario), disk=self._disk(name))
            self._run_member(node)
            world.add(node)
        for number, name in enumerate(DRAFTERS[: scenario.drafters], start=1):
            world.add(self._drafter(name, number))
        for name in scenario.stage_names:
            world.add(SimNode(name, self._stage(name, 0), clock=_clock(rng, scenario)))
            self._run_stage(world.nodes[name])
        client = NodeMachine(_hello(CLIENT, (Role.CLIENT,), (), 0), {Role.CLIENT: self.clients})
        world.add(SimNode(CLIENT, client, clock=_clock(rng, scenario)))
        delay, jitter = scenario.delay, scenario.jitter
        for index, name in enumerate(scenario.names):
            for other in scenario.names[:index]:
                world.join(name, other, delay, jitter)
        for name in (*DRAFTERS[: scenario.drafters], *scenario.stage_names, CLIENT):
            for member in scenario.names:
                world.join(name, member, delay, jitter)
        for name, comes in zip(GUESTS, scenario.guests):
            world.add(replace(self._drafter(name, 1), guest=True))
            for member in scenario.names:
                world.at(comes, world.join, name, member, delay, jitter)

    def restart(self, name: str) -> None:
        """Start a member again with what its disk holds, or a stage with nothing."""
        node = self.world.nodes[name]
        if name in self.scenario.stage_names:
            self._run_stage(node)
            self.world.restart(name, self._stage(name, node.life))
            return
        machine = self._member(name, node.life, node.stored)
        self._run_member(node)
        self.world.restart(name, machine)
        voter = machine.roles.get(Role.VOTER)
        if voter is not None:
            node.perform(machine.perform(Role.VOTER, voter.wake(node.now), node.now))

    def _variant(self, name: str, life: int) -> int:
        number = self.scenario.names.index(name)
        match self.scenario.numerics:
            case Numerics.EQUAL:
                return 0
            case Numerics.PROFILES:
                return number
            case Numerics.UNSTABLE:
                return number + 10 * (life % 4)

    def _member(self, name: str, life: int, stored: list | None = None) -> NodeMachine:
        scenario = self.scenario
        quorum = scenario.commit is CommitProfile.QUORUM
        profile = self._variant(name, 0) if scenario.numerics is Numerics.PROFILES else 0
        offer = _offer(Role.VERIFIER, MODEL, profile)
        roles = (Role.LEADER, Role.VERIFIER, Role.VOTER) if quorum else (Role.LEADER, Role.VERIFIER)
        machine = NodeMachine(_hello(name, roles, () if name in scenario.heads else (offer,), life))
        config = VerifierConfig(offer, checks=scenario.followers > 0)
        if scenario.state:
            form = KvFormat(offer.profile or bytes(32), TM1_LAYOUT, Tm1Target.block_bytes)
            config = replace(config, state=form, transferring=TransferPolicy(least=STATE_BLOCK), keeps=True)
        if name in scenario.heads:
            machine.roles[Role.VERIFIER] = self._head(name, life, config, machine)
        else:
            machine.roles[Role.VERIFIER] = WatchedVerifier(config) if scenario.state else Verifier(config)
        leading = LeaderConfig(
            group_size=scenario.members,
            gather_for=scenario.gather,
            router=Elsewhere() if scenario.elsewhere else ShortestQueue(),
            following=Following(least_seconds=0.0),
            placement=Restless() if scenario.restless else Placement(),
        )
        machine.roles[Role.LEADER] = self.makers.leader(leading, machine.channel)
        if quorum:
            voter = machine.roles[Role.VOTER] = self.makers.voter(VoterConfig(), node_id(name))
            voter.restore(record for role, record in stored or () if role is Role.VOTER)
        return machine

    def _head(self, name: str, life: int, config: VerifierConfig, machine: NodeMachine) -> Head:
        scenario = self.scenario
        table = self.tables[name] = HeadTable(model_of(self._variant(name, life)), scenario.own, scenario.slots)

        def complete(layout: Layout) -> VerifierConfig:
            table.cut(layout)
            return replace(config, forwards=1 + len(layout.parts) if table.roomy else 1)

        group = Group(GroupConfig(_layers(0, scenario.own, scenario.slots), LAYERS), machine.channel)
        return Head(config, group=group, complete=complete)

    def _stage(self, name: str, life: int) -> NodeMachine:
        layers = self.scenario.stages[self.scenario.stage_names.index(name)]
        offer = _layers(*layers, self.scenario.slots)
        return NodeMachine(_hello(name, (Role.STAGE,), (offer,), life), {Role.STAGE: Stage((offer,))})

    def _run_stage(self, node: SimNode) -> None:
        node.run[Role.STAGE] = StageTable().run, self._share

    def _run_member(self, node: SimNode) -> None:
        forward = self.scenario.forward
        if node.name in self.scenario.heads:
            node.run[Role.VERIFIER] = self.tables[node.name].run, one_by_one(self.world, self._share)
            return
        model = model_of(self._variant(node.name, node.life))
        run = self._passing_on(node, model).run if self.scenario.state else TableVerifier(model).run

        def took(work: VerifyWork | GrammarWork) -> float:
            if isinstance(work, GrammarWork):
                return OPENING_SECONDS
            return forward + ROW_SECONDS * sum(len(item.tokens) for item in work.score)

        node.run[Role.VERIFIER] = run, took

    def _share(self, work: Any) -> float:
        """Seconds that one machine takes for its part of a forward. With several streams each row costs as much, or
        several forwards at a time would gain nothing.
        """
        if isinstance(work, VerifyWork | LayersWork):
            return self.scenario.forward / 2 * (rows_in(work) / 4 if self.scenario.streams > 1 else 1)
        return 0.0

    def _passing_on(self, node: SimNode, model: TestModel) -> WatchedTarget:
        errs = self.scenario.errs

        def may_hold() -> frozenset[Key]:
            verifier = node.machine.roles[Role.VERIFIER]
            assert isinstance(verifier, WatchedVerifier)
            return verifier.may_hold

        return WatchedTarget(model, may_hold, errs=errs == node.name, exact=not errs)

    def _drafter(self, name: str, number: int) -> SimNode:
        model = TestModel(VOCABULARY, MODEL_SEED, agreement_q16=(52429, 26214)[number - 1], drafter=number)
        offer = _offer(Role.DRAFTER, model.name, 0)
        machine = NodeMachine(_hello(name, (Role.DRAFTER,), (offer,), 0))
        machine.roles[Role.DRAFTER] = Drafter(DrafterConfig(offer))
        expand = self.scenario.expand
        return SimNode(name, machine, run={Role.DRAFTER: (TableDrafter(model).run, lambda work: expand)})

    def _disk(self, name: str) -> Disk:
        scenario, rng = self.scenario, self.world.rng
        mean = scenario.sync * (10 if scenario.slow_disk == name else 1)
        return Disk(lambda: mean * (0.5 + rng.random()))


def _clock(rng: random.Random, scenario: Scenario) -> Clock:
    if not scenario.drift:
        return Clock(rng.random() * 1000.0)
    return Clock(rng.random() * 1000.0, 1.0 + scenario.drift * (2.0 * rng.random() - 1.0))
