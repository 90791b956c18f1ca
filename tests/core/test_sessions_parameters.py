"""Sessions with grammars and penalties match target-only decoding, and avoid nodes that cannot apply them."""

from __future__ import annotations

from itertools import combinations, pairwise
from typing import Any

import pytest

from dsdproto.registry import CommitProfile, ErrorCode, Feature, Finish, Role
from dsdproto.roles.client import Completed, Failed
from dsdproto.roles.verifier import Verifier
from dsdproto.roles.work import GrammarWork
from dsdproto.sampling.adjust import parameters_from_floats
from dsdproto.sampling.grammar import GrammarStuck, TableMatcher
from dsdproto.trie import Waste
from dsdproto.wire.messages import Assign, Assigned, Attach, Verdict
from dsdproto.wire.parameters import Parameters
from tests.core.contracts import (
    CYCLIC_GRAMMAR,
    add_remote_verifiers,
    constrained,
    contract_with,
    sent_messages,
)
from tests.support import simulated_cluster as made
from tests.support.simulated_cluster import Cluster, contract, target_only

OLD_FEATURES = frozenset(int(feature) for feature in Feature) - {Feature.PARAMETERS}


@pytest.mark.parametrize("temperature", [0.0, 1.5])
@pytest.mark.parametrize("agreements", [(), (0.8,), (0.9, 0.5)])
@pytest.mark.parametrize("seed", range(3))
def test_a_grammar_gives_the_stream_of_the_target_alone(
    temperature: float, agreements: tuple[float, ...], seed: int
) -> None:
    cluster = Cluster()
    cluster.target()
    for number, agreement in enumerate(agreements, start=1):
        cluster.drafter(f"drafter{number}", agreement, number=number)
    request = contract_with(constrained(), temperature=temperature, seed=seed, max_tokens=40, prompt=(3, 1, seed + 4))
    session = cluster.open(request)
    cluster.finish(session)
    end = cluster.check(session, request)
    assert end.finish in (Finish.STOP_TOKEN, Finish.LENGTH)
    cluster.world.run()
    verifier = cluster.world.nodes["target"].machine.roles[Role.VERIFIER]
    assert isinstance(verifier, Verifier) and verifier.counters.prefills == 1, "expected exactly one prefill"


def test_penalties() -> None:
    cluster = Cluster()
    cluster.target()
    cluster.drafter("drafter", 0.9)
    parameters = parameters_from_floats(frequency=0.5, presence=2.0, repetition=1.3, bias={8: -50, 9: 3.5}, min_p=0.05)
    for temperature in (0.0, 1.0):
        request = contract_with(parameters, temperature=temperature, max_tokens=80)
        session = cluster.open(request)
        cluster.finish(session)
        cluster.check(session, request)
        assert target_only(request) != target_only(contract(temperature=temperature, max_tokens=80, stop=(0,)))


PENALTIES = parameters_from_floats(frequency=0.5, presence=2.0, repetition=1.3, bias={8: -50, 9: 3.5}, min_p=0.05)


@pytest.mark.parametrize("temperature", [0.0, 1.0])
@pytest.mark.parametrize("parameters", [constrained(CYCLIC_GRAMMAR), PENALTIES], ids=["grammar", "penalties"])
def test_drafters_apply_target_constraints(parameters: Parameters, temperature: float) -> None:
    """A drafter that matches the target has all its drafts accepted."""
    cluster = Cluster()
    cluster.target()
    cluster.drafter("drafter", 1.0, width=1)
    request = contract_with(parameters, temperature=temperature, max_tokens=60, prompt=(4, 5), stop=(511,))
    session = cluster.open(request)
    cluster.finish(session)
    end = cluster.check(session, request)
    assert end.stats is not None
    waste = dict(zip(Waste, end.stats.waste))
    assert end.stats.accepted > 30 and not waste[Waste.WRONG], waste


@pytest.fixture
def tiny_target(monkeypatch: pytest.MonkeyPatch) -> str:
    """A target with eight tokens. Where the first four end the stream, each remainder modulo 4 has one legal token."""
    monkeypatch.setattr(made, "VOCABULARY", 8)
    monkeypatch.setattr(made, "TARGET", "v=8,s=7")
    return made.TARGET


@pytest.mark.parametrize("drafted", [False, True])
def test_verifier_emits_grammar_forced_tokens(drafted: bool, tiny_target: str) -> None:
    cluster = Cluster()
    add_remote_verifiers(cluster, "target", options=tiny_target)
    if drafted:
        cluster.drafter("drafter", 0.9, leader="leader")
    request = contract_with(
        constrained(CYCLIC_GRAMMAR), stop=(0, 1, 2, 3), max_tokens=50, temperature=1.0, prompt=(4, 5)
    )
    session = cluster.open(request, leader="leader")
    cluster.finish(session)
    end = cluster.ends[session]
    assert isinstance(end, Completed) and tuple(cluster.streams[session]) == target_only(request, tiny_target)
    verdicts = [verdict for _, verdict in sent_messages(cluster, Verdict)]
    assert len(cluster.streams[session]) == 50 and (6, 7) in [verdict.forced for verdict in verdicts]
    assert end.stats is not None and end.stats.rounds <= 26
    # Forced text costs no forward of its own: it is computed with the next one.
    assert all(after.rows > len(before.forced or ()) for before, after in pairwise(verdicts))


def test_long_forced_text_ends_where_the_verdict_is_full(tiny_target: str) -> None:
    """A grammar that allows one token for ever."""
    cluster = Cluster()
    add_remote_verifiers(cluster, "target", options=tiny_target)
    request = contract_with(constrained(bytes([0b00001, 0, 0, 0, 0])), max_tokens=600, prompt=(4, 5))
    session = cluster.open(request, leader="leader")
    cluster.finish(session)
    assert cluster.streams[session] == [4] * 600
    assert [len(verdict.forced) for _, verdict in sent_messages(cluster, Verdict)] == [255, 255, 87]
    end = cluster.ends[session]
    assert isinstance(end, Completed) and end.finish is Finish.LENGTH


@pytest.mark.parametrize(
    "parameters, stop, code, words",
    [
        (constrained(b"\x00" * 5), (0,), ErrorCode.GRAMMAR_INVALID, "state 0 has the invalid token mask 0"),
        (constrained(engine="llguidance/0"), (0,), ErrorCode.PARAMETERS_UNSUPPORTED, "has table/1"),
        (constrained(), (), ErrorCode.CONTRACT_INVALID, "no stop token"),
        (Parameters(bias_tokens=(512,), bias_values=(0,)), (0,), ErrorCode.CONTRACT_INVALID, "vocabulary has 512"),
    ],
)
def test_first_node_to_detect_an_error_reports_it(
    parameters: Parameters, stop: tuple[int, ...], code: ErrorCode, words: str
) -> None:
    cluster = Cluster()
    add_remote_verifiers(cluster, "one", "two")
    session = cluster.open(contract_with(parameters, stop), leader="leader")
    cluster.finish(session)
    end = cluster.ends[session]
    assert isinstance(end, Failed) and end.code == code and words in end.text
    assert len(sent_messages(cluster, Assign)) == (code is ErrorCode.GRAMMAR_INVALID)


def test_a_key_that_no_verifier_knows_is_refused() -> None:
    cluster = Cluster()
    add_remote_verifiers(cluster, "one", "two")
    session = cluster.open(contract(parameters=b"\xa1\x0b\x01"), leader="leader")
    cluster.finish(session)
    end = cluster.ends[session]
    assert isinstance(end, Failed) and end.code == ErrorCode.PARAMETERS_UNSUPPORTED and "key 11" in end.text
    assert len(sent_messages(cluster, Assign)) == 2


def test_peers_of_earlier_versions_are_left_out() -> None:
    cluster = Cluster()
    cluster.leader_node()
    for name, features in (("old", OLD_FEATURES), ("new", OLD_FEATURES | {Feature.PARAMETERS})):
        cluster.target(name, leads=False)
        cluster.world.connect("leader", name, 0.001, features)
        cluster.drafter(f"{name}-drafter", 0.9, leader=name)  # which does not lead
        cluster.world.connect("leader", f"{name}-drafter", 0.001, features)
    session = cluster.open(contract_with(constrained()), leader="leader", followers=2)
    cluster.finish(session)
    cluster.check(session, contract_with(constrained()))
    for kind in (Assign, Attach):
        assert len(sent_messages(cluster, kind)) == 1
    assert {name for name, _ in sent_messages(cluster, Verdict)} == {"new"}


def test_opening_a_grammar_delays_that_session_alone() -> None:
    cluster = Cluster()
    add_remote_verifiers(cluster, "target")
    node = cluster.world.nodes["target"]
    run, took = node.run[Role.VERIFIER]
    node.run[Role.VERIFIER] = run, lambda work: 5.0 if isinstance(work, GrammarWork) else took(work)
    plain, slow = contract(max_tokens=60), contract_with(constrained(), max_tokens=20, prompt=tuple(range(4, 200)))
    sessions = [cluster.open(request, leader="leader", drafters=0) for request in (plain, slow)]
    cluster.finish(sessions[0])
    assert cluster.world.now < 60 * 2 * made.FORWARD_S and not cluster.streams[sessions[1]]
    cluster.finish(sessions[1])
    for session, request in zip(sessions, (plain, slow)):
        cluster.check(session, request)
    # The prefill ran in the meantime.
    assert cluster.world.now < 5.1 + 20 * 1.2 * made.FORWARD_S
    assert [message.computed for _, message in sent_messages(cluster, Assigned) if message.computed] == [195]


@pytest.mark.parametrize("commit", [CommitProfile.SOLO, CommitProfile.QUORUM])
def test_a_grammar_that_gets_stuck_ends_its_session_at_once(
    commit: CommitProfile, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No other verifier is asked, and no voter takes the session over: each would get stuck in the same place."""
    allowed, stuck = TableMatcher.allowed, []

    def up_to_five(matcher: TableMatcher, stream: Any) -> Any:
        if len(stream) < 5:
            return allowed(matcher, stream)
        stuck.append(stream)
        raise GrammarStuck("too many states")

    monkeypatch.setattr(TableMatcher, "allowed", up_to_five)
    cluster = Cluster()
    for name in "abc":
        cluster.target(name, votes=True)
    for one, other in combinations("abc", 2):
        cluster.world.connect(one, other, cluster.delay)
    session = cluster.open(contract_with(constrained(bytes([0b01111, 0, 0, 0, 0])), commit=commit), leader="a")
    cluster.finish(session)
    end = cluster.ends[session]
    assert isinstance(end, Failed) and (end.code, end.text) == (ErrorCode.GRAMMAR_INVALID, "too many states")
    assert cluster.world.now < 1
    cluster.world.run(lambda: cluster.world.now > 30)
    assert len(stuck) == 1
