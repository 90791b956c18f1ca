"""A small simulated cluster for end-to-end session tests. Its nodes run TM-1, the deterministic test model."""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache
from typing import Any

from dsdplab.simulator._split_model import SimulatedHead, SimulatedStage, with_queueing
from dsdplab.simulator.world import SimNode, World
from dsdpmodels._testmodel.pipeline import Tm1Head
from dsdpmodels.tm1 import tm1_draft, tm1_target
from dsdproto import _testing
from dsdproto.invariants import check_node
from dsdproto.node import NodeMachine
from dsdproto.registry import CommitProfile, Role
from dsdproto.roles._pipeline_stages import Group, GroupConfig
from dsdproto.roles.client import (
    Client,
    Clients,
    Committed,
    Completed,
    Failed,
    Interrupted,
    Resumed,
    SessionItem,
)
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.roles.head import Head
from dsdproto.roles.layout import Layout
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.roles.stage import Stage
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.voter import Voter, VoterConfig
from dsdproto.roles.work import LayersWork, VerifyWork
from dsdproto.sampling import CoupledSampler, SamplingParameters
from dsdproto.sampling.adjust import Adjuster
from dsdproto.sampling.grammar import TableEngine
from dsdproto.session import parameters_of
from dsdproto.testmodel import LAYERS, TestModel, advance, context_of
from dsdproto.wire.logprobs import Logprob
from dsdproto.wire.messages import Contract, Hello, ModelOffer
from dsdproto.wire.parameters import Parameters
from reference_nodes.runtime.executors import DraftExecutor, VerifyExecutor
from reference_nodes.runtime.head_executor import HeadExecutor
from tests.support.stream_invariants import check_records, check_stream

VOCABULARY = 512
VOCABULARY_DIGEST = bytes(range(32))
TARGET = f"v={VOCABULARY},s=7"  # The model's vocabulary size and seed.
FORWARD_S = 0.027
DRAFT_STEP_S = 0.003


def hello(name: str, roles: list[Role], models: list[ModelOffer]) -> Hello:
    instance = name.encode()[:8].ljust(8, b"\0")
    return _testing.hello(name, roles, models, instance=instance, features=(1, 3, 5), agent="test")


def offer(
    role: Role,
    name: str,
    digest: bytes = VOCABULARY_DIGEST,
    max_context: int = 4096,
    profile: bytes = b"\x01" * 32,
) -> ModelOffer:
    verifier = role is Role.VERIFIER
    return ModelOffer(
        role=int(role),
        name=name,
        vocabulary_size=VOCABULARY,
        vocabulary_digest=digest,
        max_context=max_context,
        profile=profile if verifier else None,
        profile_text="tm-1" if verifier else None,
        grammars="table/1" if verifier else None,
        image_hidden=4 if verifier else None,
    )


def holds(first: int, last: int, slots: int | None = None, digest: bytes = bytes(32), text: str = "tm-1") -> ModelOffer:
    """Return a pipeline stage's offer for the layers ``first:last``. ``text`` identifies its numerics."""
    model = offer(Role.STAGE, f"tm-1:{TARGET}")
    held = {"layers": (first, last), "digests": digest * (last - first), "slots": slots}
    return replace(model, max_context=8192, profile_text=text, **held)


def contract(
    prompt: tuple[int, ...] = (3, 1, 4, 1, 5),
    *,
    max_tokens: int = 60,
    temperature: float = 0.0,
    top_k: int = 0,
    top_p: float = 1.0,
    seed: int = 1,
    stop: tuple[int, ...] = (),
    digest: bytes = VOCABULARY_DIGEST,
    commit: CommitProfile = CommitProfile.SOLO,
    **more: Any,
) -> Contract:
    return _testing.contract(
        tuple(prompt),
        max_tokens,
        (VOCABULARY, digest),
        temperature=temperature,
        top_k=top_k,
        top_p=top_p,
        seed=seed,
        stop_tokens=stop,
        commit_profile=int(commit),
        **more,
    )


@lru_cache(maxsize=256)  # Images compare by the digest of their data.
def target_only(contract: Contract, options: str = TARGET) -> tuple[int, ...]:
    """Decode with the target only, one token at a time. Every stream must equal this output."""
    sampling, parameters = contract.sampling, parameters_of(contract) or Parameters()
    chosen = SamplingParameters(sampling.temperature, sampling.top_k, sampling.top_p, parameters.min_p or 0)
    sampler = CoupledSampler(chosen, sampling.seed)
    model = TestModel.parse(f"tm-1:{options}").target
    matcher = None
    if parameters.grammar is not None:
        matcher = TableEngine(model.vocabulary).open(parameters.kind or 0, parameters.grammar, contract.stop_tokens)
    adjuster = Adjuster(parameters, len(contract.prompt), model.vocabulary, matcher)
    inputs = list(contract.prompt)
    for image in contract.images or ():
        inputs[image.position : image.span.stop] = struct.unpack(f"<{len(image.span)}Q", image.data)
    context, position, out = context_of(inputs), len(contract.prompt), []
    while len(out) < contract.max_tokens:
        adjuster.begin((*contract.prompt, *out))
        token = sampler.choose(adjuster.row(model.row(context)), position + len(out)).token
        out.append(token)
        if token in contract.stop_tokens:
            break
        context = advance(context, token)
    return tuple(out)


class Cluster:
    """A simulated world with helpers to add targets and drafters, and a client that records its streams."""

    def __init__(self, *, delay: float = 0.001, leader: LeaderConfig | None = None) -> None:
        self.world = World()
        self.world.observe = lambda node, event: check_node(node.machine)
        self.delay = delay
        self.streams: dict[bytes, list[int]] = {}
        self.ends: dict[bytes, Completed | Failed] = {}
        self.origins: dict[bytes, bytes] = {}
        self.breaks: dict[bytes, list[Interrupted | Resumed]] = {}
        self.logprobs: dict[bytes, list[Logprob]] = {}
        self.clients = Clients()
        self._leader = leader or LeaderConfig()
        node = SimNode("client", NodeMachine(hello("client", [Role.CLIENT], []), {Role.CLIENT: self.clients}))
        node.on_deliver = self._deliver
        self.world.add(node)

    def target(
        self,
        name: str = "target",
        *,
        leads: bool = True,
        votes: bool = False,
        options: str = TARGET,
        profile: bytes = b"\x01" * 32,
        **config: Any,
    ) -> Leader | None:
        """Add a verifier node, which by default also has the leader role."""
        models = [offer(Role.VERIFIER, f"tm-1:{options}", profile=profile)]
        roles = [Role.VERIFIER] + [Role.LEADER] * leads + [Role.VOTER] * votes
        machine = NodeMachine(hello(name, roles, models))
        machine.roles[Role.VERIFIER] = Verifier(VerifierConfig(models[0], **config))
        leader = None
        if leads:
            leader = Leader(self._leader, machine.channel)
            machine.roles[Role.LEADER] = leader
        if votes:
            machine.roles[Role.VOTER] = Voter(VoterConfig(), machine.hello.node_id)
        node = SimNode(name, machine)
        node.run[Role.VERIFIER] = (
            VerifyExecutor(tm1_target(options)).run,
            lambda work: FORWARD_S + 0.0007 * sum(len(item.tokens) for item in getattr(work, "score", ())),
        )
        self.world.add(node)
        return leader

    def head(
        self,
        name: str = "target",
        *,
        own: int = 4,
        leads: bool = True,
        votes: bool = False,
        slots: int = 1 << 16,
        profile: bytes = b"\x01" * 32,
        patience: float = 10.0,
        payload: int = 1 << 20,
        forwards: int = 1,
        step: Callable[[Any], float] = lambda work: FORWARD_S / 4 if isinstance(work, VerifyWork) else 0.0,
        **config: Any,
    ) -> Head:
        """Add a pipeline head: a verifier node with the target's first layers, and optionally a leader.

        :param forwards: concurrent forward passes. More than one selects the executor that real models use.
        :param step: seconds per unit of model work.
        """
        model = offer(Role.VERIFIER, f"tm-1:{TARGET}", profile=profile)
        table = SimulatedHead(TestModel.parse(model.name), own, slots)
        engine = HeadExecutor(Tm1Head(TARGET, own, slots, 8192))
        machine = NodeMachine(hello(name, [Role.VERIFIER] + [Role.LEADER] * leads + [Role.VOTER] * votes, []))

        def complete(layout: Layout) -> VerifierConfig:
            table.cut(layout)
            engine.assemble(layout.digests[own:], len(layout.parts), layout.slots, layout.max_context)
            return VerifierConfig(model, forwards=forwards, **config)

        parts = GroupConfig(holds(0, own, slots), LAYERS, payload, patience)
        group = Group(parts, machine.channel)
        head = Head(VerifierConfig(model, **config), group=group, complete=complete)
        machine.roles[Role.VERIFIER] = head
        if leads:
            machine.roles[Role.LEADER] = Leader(self._leader, machine.channel)
        if votes:
            machine.roles[Role.VOTER] = Voter(VoterConfig(), machine.hello.node_id)
        node = SimNode(name, machine)
        run = engine.run if forwards > 1 else table.run
        node.run[Role.VERIFIER] = run, with_queueing(self.world, step)
        self.world.add(node)
        return head

    def stage(
        self,
        name: str,
        first: int,
        last: int,
        *heads: str,
        step: Callable[[LayersWork], float] = lambda work: FORWARD_S / 4,
        **more: Any,
    ) -> Stage:
        """A node that holds these layers, connected to heads (``target``, if none is named)."""
        offered = holds(first, last, **more)
        stage = Stage((offered,))
        node = SimNode(name, NodeMachine(hello(name, [Role.STAGE], [offered]), {Role.STAGE: stage}))
        node.run[Role.STAGE] = SimulatedStage().run, lambda work: step(work) if isinstance(work, LayersWork) else 0.0
        self.world.add(node)
        for head in heads or ("target",):
            self.world.connect(name, head, self.delay)
        return stage

    def leader_node(self, name: str = "leader") -> Leader:
        """A leader without a model."""
        machine = NodeMachine(hello(name, [Role.LEADER], []))
        leader = Leader(self._leader, machine.channel)
        machine.roles[Role.LEADER] = leader
        self.world.add(SimNode(name, machine))
        return leader

    def drafter(
        self,
        name: str,
        agreement: float,
        *,
        leader: str = "target",
        number: int = 1,
        digest: bytes | None = None,
        step: float = DRAFT_STEP_S,
        context: int | None = None,
        **config: Any,
    ) -> Drafter:
        """Add a TM-1 drafter that matches the target at the rate ``agreement``, and connect it to the leader."""
        options = f"{TARGET},a={round(agreement * 65536)},d={number}"
        model = offer(Role.DRAFTER, f"tm-1:{options}", digest or VOCABULARY_DIGEST)
        model = replace(model, max_context=context or model.max_context)
        drafter = Drafter(DrafterConfig(model, **config))
        node = SimNode(name, NodeMachine(hello(name, [Role.DRAFTER], [model]), {Role.DRAFTER: drafter}))
        node.run[Role.DRAFTER] = (DraftExecutor(tm1_draft(options)).run, lambda work: step)
        self.world.add(node)
        self.world.connect(name, leader, self.delay)
        return drafter

    def open(
        self,
        contract: Contract,
        *,
        leader: str = "target",
        drafters: int = 8,
        origins: bool = True,
        followers: int = 0,
        domain: bytes | None = None,
        logprobs: int | None = None,
        receipt: bool = False,
        retention_s: int | None = None,
        caller: bytes | None = None,
    ) -> bytes:
        """Open a session from the client node; returns its id."""
        session = len(self.streams).to_bytes(16, "big")
        client = Client(session, contract, drafters, origins, domain=domain, followers=followers)
        client.logprobs, client.receipt = logprobs, receipt
        client.retention_s, client.caller = retention_s, caller
        self.streams[session] = []
        self.origins[session] = b""
        node = self.world.nodes["client"]
        link = next(
            (link for link, up in node.machine.links.items() if up.peer.node_id.rstrip(b"\0") == leader.encode()), None
        )
        if link is None:
            self.world.connect("client", leader, self.delay)
            link = max(node.machine.links)
        effects = self.clients.open(client, link, node.machine.channel(link), node.machine.links[link].features)
        self.world.perform("client", node.machine.perform(Role.CLIENT, effects, self.world.now))
        return session

    def resume(self, session: bytes, name: str) -> None:
        """Resume an interrupted session at the voter on node ``name``."""
        node = self.world.nodes["client"]
        links = [link for link, up in node.machine.links.items() if up.peer.node_id.rstrip(b"\0") == name.encode()]
        if not links:
            self.world.connect("client", name, self.delay)
            links = [max(node.machine.links)]
        effects = self.clients.resume(session, links[0], node.machine.channel(links[0]))
        self.world.perform("client", node.machine.perform(Role.CLIENT, effects, self.world.now))

    def finish(self, *sessions: bytes, until: Callable[[], bool] | None = None) -> None:
        """Run until all these sessions ended."""
        ended = self.world.run(until or (lambda: all(session in self.ends for session in sessions)))
        assert ended, f"nothing left to happen, but sessions are open: {[s for s in sessions if s not in self.ends]}"

    def check(self, session: bytes, contract: Contract) -> Completed:
        """Assert that the client's stream and the leader's stored stream equal the target-only output."""
        end = self.ends[session]
        assert isinstance(end, Completed), end
        check_stream(self.streams[session], target_only(contract), complete=True)
        for node in self.world.nodes.values():
            check_records([record for role, record in node.stored if role is Role.LEADER and record.session == session])
        return end

    def _deliver(self, item: Any) -> None:
        assert isinstance(item, SessionItem)
        match item.item:
            case Committed(_, tokens, origins, logprobs):
                self.logprobs.setdefault(item.session, []).extend(logprobs)
                self.streams[item.session].extend(tokens)
                self.origins[item.session] += origins or bytes(len(tokens))
            case Completed() | Failed() as end:
                self.ends[item.session] = end
            case Interrupted() | Resumed() as step:
                self.breaks.setdefault(item.session, []).append(step)
