"""An external engine with its own decode loop uses cluster drafters: the same output in fewer steps."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdplab.simulator.world import SimNode
from dsdproto.effects import LOCAL_FAR, LOCAL_NEAR, LinkDown, Received, Refuse, Send
from dsdproto.node import NodeMachine
from dsdproto.policy.windows import AsTheyCome
from dsdproto.registry import ErrorCode, Method, Role
from dsdproto.roles._external_verifier import ExternalVerifier, drafts_after
from dsdproto.roles.client import Client, Clients, Completed, SessionItem
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.session import chain_of
from dsdproto.wire.messages import Assign, Assigned, Close, Contract, Release, Verdict, Verify
from dsdproto.wire.parameters import encode_parameters
from tests.support.simulated_cluster import TARGET, VOCABULARY, Cluster, contract, hello, offer, target_only

STEP_S = 0.03
"""Seconds per forward pass of the engine, with or without drafts."""
DRAFTS = 5


class Engine:
    """A mock engine that generates the target-only output, using the drafts available at the start of each step."""

    def __init__(self, cluster: Cluster, drafts: int = DRAFTS) -> None:
        self.cluster, self.drafts = cluster, drafts
        model = offer(Role.VERIFIER, f"tm-1:{TARGET}")
        self.verifier = ExternalVerifier(model, drafts)
        self.machine = NodeMachine(hello("target", [Role.CLIENT, Role.LEADER, Role.VERIFIER], [model]))
        self.clients = Clients()
        # The engine never waits, so the leader takes whichever drafts have arrived.
        config = LeaderConfig(width=1, never_slower=False, window_policy=partial(AsTheyCome, drafts))
        self.leader = Leader(config, self.machine.channel)
        self.machine.roles.update({Role.CLIENT: self.clients, Role.LEADER: self.leader, Role.VERIFIER: self.verifier})
        self.steps: dict[bytes, int] = {}
        node = SimNode("target", self.machine)
        node.on_deliver = lambda item: cluster._deliver(item) if isinstance(item, SessionItem) else None
        cluster.world.add(node)

    def generate(self, request: Contract) -> bytes:
        """Open a session, run it in the background, and return its id."""
        session = len(self.steps).to_bytes(16, "big")
        self.steps[session] = 0
        self.cluster.streams[session], self.cluster.origins[session] = [], b""
        self.verifier.expect(session)
        client = Client(session=session, contract=request, max_drafters=8, origins=True)
        # The client reaches its leader over the node's in-process link.
        self._perform(Role.CLIENT, self.clients.open(client, LOCAL_NEAR, self.machine.channel(LOCAL_NEAR)))
        self.cluster.world.at(self.cluster.world.now + STEP_S, self._step, session, target_only(request), 0)
        return session

    def _step(self, session: bytes, stream: tuple[int, ...], done: int) -> None:
        trie = self.leader.sessions[session].trie if session in self.leader.sessions else None
        drafts = () if trie is None else drafts_after(trie, self.verifier.ahead(session), self.drafts)
        accepted = next((i for i, (a, b) in enumerate(zip(drafts, stream[done:])) if a != b), len(drafts))
        tokens = stream[done : done + accepted + 1]
        self.steps[session] += 1
        self._perform(Role.VERIFIER, self.verifier.said(session, tokens))  # Report the sampled tokens.
        if done + len(tokens) < len(stream):
            world = self.cluster.world
            world.at(world.now + STEP_S, self._step, session, stream, done + len(tokens))

    def _perform(self, role: Role, effects: list) -> None:
        world = self.cluster.world
        world.perform("target", self.machine.perform(role, effects, world.now))


@pytest.mark.parametrize("sampling", [{}, {"temperature": 0.8}], ids=["greedy", "T=0.8"])
@pytest.mark.parametrize(("agreement", "max_steps"), [(1.0, 20), (0.8, 45), (0.0, 60)])
def test_the_stream_is_the_engines_and_good_drafts_shorten_it(sampling: dict, agreement: float, max_steps: int) -> None:
    cluster = Cluster()
    engine = Engine(cluster)
    cluster.drafter("drafter", agreement)
    request = contract(max_tokens=60, **sampling)
    session = engine.generate(request)
    cluster.finish(session)
    cluster.check(session, request)
    assert engine.steps[session] <= max_steps


def test_without_drafters_each_step_brings_a_token() -> None:
    cluster = Cluster()
    engine = Engine(cluster)
    request = contract(max_tokens=20)
    session = engine.generate(request)
    cluster.finish(session)
    cluster.check(session, request)
    assert engine.steps[session] == engine.verifier.verdicts == 20


def test_concurrent_streams_survive_a_drafter_crash() -> None:
    cluster = Cluster()
    engine = Engine(cluster)
    cluster.drafter("drafter", 1.0)
    requests = [contract(prompt=(3, 1, 4, seed), max_tokens=100, temperature=0.7, seed=seed) for seed in range(4)]
    sessions = [engine.generate(each) for each in requests]
    cluster.world.at(0.2, cluster.world.crash, "drafter")
    cluster.finish(*sessions)
    for session, each in zip(sessions, requests):
        cluster.check(session, each)
    # Once the remaining drafts are used up, each step yields one token.
    assert all(40 < engine.steps[session] < 100 for session in sessions), engine.steps


# ---------------------------------------------------------------- against a third-party leader


KEY = (LOCAL_FAR, 2)
SESSION = bytes(16)


def assigned_verifier(request: Contract, committed: tuple[int, ...] = (), nodes: int = 15) -> ExternalVerifier:
    verifier = ExternalVerifier(offer(Role.VERIFIER, f"tm-1:{TARGET}"), nodes)
    verifier.expect(SESSION)
    verifier.said(SESSION, committed)
    (sent,) = verifier.handle(Received(*KEY, Assign(session=SESSION, contract=request, committed=committed)), 0.0)
    assert isinstance(sent, Send) and isinstance(sent.message, Assigned)
    return verifier


def verify(
    session_contract: Contract, done: tuple[int, ...], tokens: tuple[int, ...], number: int = 1, **more: object
) -> Received:
    chain = chain_of(session_contract, done)
    request = Verify(round=number, position=chain.position, base=chain.short, tokens=tokens, **more)  # type: ignore[arg-type]
    return Received(*KEY, request)


@given(st.data())
def test_verdict_matches_engine_tokens_regardless_of_timing(data: st.DataObject) -> None:
    request = contract(max_tokens=12)
    stream = tuple(data.draw(st.lists(st.integers(0, 3), min_size=12, max_size=12)))
    verifier, done, number = assigned_verifier(request), 0, 0
    emitted = 0
    while done < len(stream):
        number += 1
        early = data.draw(st.integers(0, len(stream) - emitted))
        answers = verifier.said(SESSION, stream[emitted : emitted + early])
        emitted += early
        tokens = tuple(data.draw(st.lists(st.integers(0, 3), max_size=4)))
        answers += verifier.handle(verify(request, stream[:done], tokens, number), 0.0)
        while not answers:
            answers += verifier.said(SESSION, stream[emitted : emitted + 1])
            emitted += 1
        (sent,) = answers
        verdict = sent.message
        assert isinstance(verdict, Verdict) and verdict.round == number
        path = tokens[: verdict.accepted]
        new = path if verdict.token is None else (*path, verdict.token)
        assert new == stream[done : done + len(new)] and new
        assert verdict.token is None or tokens[verdict.accepted : verdict.accepted + 1] != (verdict.token,)
        done += len(new)
        assert verdict.digest == chain_of(request, stream[:done]).short
        assert (verdict.finish is not None) == (done == len(stream))


def error_code(effects: list) -> ErrorCode:
    (effect,) = effects
    assert isinstance(effect, Refuse)
    return ErrorCode(effect.error.code)


def test_only_sessions_of_the_local_engine_are_served() -> None:
    request = contract()
    verifier = assigned_verifier(request)
    assign = Assign(session=bytes(15) + b"\1", contract=request, committed=())
    assert error_code(verifier.handle(Received(LOCAL_FAR, 4, assign), 0.0)) is ErrorCode.MODEL_UNAVAILABLE
    stolen = Assign(session=SESSION, contract=request, committed=())
    assert error_code(verifier.handle(Received(7, 2, stolen), 0.0)) is ErrorCode.MODEL_UNAVAILABLE
    # The existing session is unaffected.
    assert verifier.handle(verify(request, (), ()), 0.0) == []
    assert len(verifier.said(SESSION, [1])) == 1


def test_parameters_are_refused_and_not_left_out() -> None:
    request = contract(parameters=encode_parameters(parameters_from_floats(presence=1.0)))
    verifier = ExternalVerifier(offer(Role.VERIFIER, "engine"), 7)
    verifier.expect(bytes(16))
    assigned = Assign(session=bytes(16), contract=request, committed=())
    assert error_code(verifier.handle(Received(LOCAL_FAR, 1, assigned), 0.0)) == ErrorCode.PARAMETERS_UNSUPPORTED
    verifier.expect(bytes(16), request.parameters)  # parameters that the engine applies itself
    (answer,) = verifier.handle(Received(LOCAL_FAR, 1, assigned), 0.0)
    assert isinstance(answer, Send) and isinstance(answer.message, Assigned)


def test_invalid_leader_requests_are_rejected() -> None:
    request = contract()
    other = Assign(session=SESSION, contract=request, committed=(5,))
    for event, code in (
        (verify(request, (), (), 2), ErrorCode.MESSAGE_INVALID),
        (verify(request, (1,), ()), ErrorCode.PREFIX_UNKNOWN),
        (verify(request, (), (1, 2, 3)), ErrorCode.PROPOSAL_INVALID),
        (verify(request, (), (VOCABULARY,)), ErrorCode.PROPOSAL_INVALID),
        (Received(*KEY, Close()), ErrorCode.MESSAGE_UNEXPECTED),
        (Received(LOCAL_FAR, 4, other), ErrorCode.PREFIX_UNKNOWN),
    ):
        assert error_code(assigned_verifier(request, nodes=2).handle(event, 0.0)) is code
    verifier = assigned_verifier(request)
    verifier.handle(verify(request, (), ()), 0.0)
    assert error_code(verifier.handle(verify(request, (), (), 2), 0.0)) is ErrorCode.OVERLOADED


def test_reassigned_session_continues() -> None:
    request = contract()
    verifier = assigned_verifier(request)
    verifier.said(SESSION, [7, 8, 9])
    verifier.handle(Received(*KEY, Release()), 0.0)
    assert verifier.handle(verify(request, (), ()), 0.0)  # no session is assigned on that channel
    verifier.handle(Received(LOCAL_FAR, 4, Assign(session=SESSION, contract=request, committed=(7, 8))), 0.0)
    assert verifier.ahead(SESSION) == [9]
    verifier.handle(LinkDown(LOCAL_FAR, "over"), 0.0)
    verifier.forget(SESSION)
    assert verifier.said(SESSION, [1]) == [] and verifier.ahead(SESSION) == []


def test_native_sampling_gets_greedy_drafts() -> None:
    """The engine's sampling is unseeded, so a perfect drafter proposes the greedy tokens."""
    cluster = Cluster()
    engine = Engine(cluster)
    cluster.drafter("drafter", 1.0)
    greedy = contract(max_tokens=60)
    sampling = replace(greedy.sampling, method=int(Method.OWN), temperature=60000, seed=9)
    request = replace(greedy, sampling=sampling)
    session = len(engine.steps).to_bytes(16, "big")
    stream = target_only(greedy)
    engine.steps[session], cluster.streams[session], cluster.origins[session] = 0, [], b""
    engine.verifier.expect(session)
    client = Client(session=session, contract=request, max_drafters=8, origins=True)
    engine._perform(Role.CLIENT, engine.clients.open(client, LOCAL_NEAR, engine.machine.channel(LOCAL_NEAR)))
    cluster.world.at(STEP_S, engine._step, session, stream, 0)
    cluster.finish(session)
    assert isinstance(cluster.ends[session], Completed) and tuple(cluster.streams[session]) == stream
    assert engine.steps[session] <= 20
