"""With full, slow or prefilling verifiers, every session completes and its client learns why it is waiting."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdplab.simulator.world import ALL_FEATURES, SimNode
from dsdpmodels.tm1 import tm1_target
from dsdproto.effects import Computed, Received, Refuse
from dsdproto.prefix import common_prefix_length as common
from dsdproto.registry import ErrorCode, Role
from dsdproto.roles.client import Failed, SessionItem, Waiting
from dsdproto.roles.leader import LeaderConfig
from dsdproto.roles.leader.shared_prefixes import domain_of
from dsdproto.roles.verifier import Verifier
from dsdproto.roles.verifier._prefix_cache.entries import RETENTION_S, PrefixCache
from dsdproto.wire.messages import Assign, Verify
from reference_nodes.runtime.executors import VerifyExecutor
from tests.support.simulated_cluster import TARGET, Cluster, contract

OLD_FEATURES = frozenset({1, 3, 5})
"""Features of a node that was built before PROGRESS."""


class ProgressCluster(Cluster):
    """A cluster that records the progress reports sent to waiting clients."""

    def __init__(self, **more: Any) -> None:
        super().__init__(**more)
        self.progress: dict[bytes, list[Waiting]] = {}

    def _deliver(self, item: Any) -> None:
        if isinstance(item, SessionItem) and isinstance(item.item, Waiting):
            self.progress.setdefault(item.session, []).append(item.item)
        else:
            super()._deliver(item)

    def slow_down(self, name: str, seconds: float) -> list[int]:
        """Make a verifier take ``seconds`` per position. Return a log of its cached positions after each job."""
        held: list[int] = []
        target = tm1_target(TARGET)
        executor = VerifyExecutor(target)
        took = [0.0]

        def run(work: Any) -> Any:
            before = {key: len(tokens) for key, (tokens, _) in target._contexts._known.items()}
            before |= {new: before[old] for old, new in work.adopt} | {new: length for _, new, length in work.share}
            done = executor.run(work)
            after = target._contexts._known
            held.append(sum(len(tokens) for tokens, _ in after.values()))
            fresh = sum(len(tokens) - before.get(key, 0) for key, (tokens, _) in after.items())
            took[0] = seconds * max(1, fresh) if work.score or work.prefill else 0.0
            return done

        self.world.nodes[name].run[Role.VERIFIER] = (run, lambda work: took[0])
        return held


def prompt(length: int, salt: int = 0) -> tuple[int, ...]:
    return tuple((i * 7 + salt) % 500 for i in range(length))


def test_queued_sessions_get_their_position() -> None:
    testbed = ProgressCluster()
    testbed.target(positions=1000, max_waiting=16, max_nodes=15)
    held = testbed.slow_down("target", 0.001)
    requests = [contract(prompt(200, i), max_tokens=100) for i in range(8)]
    sessions = [testbed.open(each) for each in requests]
    testbed.finish(*sessions)
    for session, each in zip(sessions, requests):
        testbed.check(session, each)
    assert max(held) <= 1000
    assert [session in testbed.progress and testbed.progress[session][0].place for session in sessions[3:]] == [
        1,
        2,
        3,
        4,
        5,
    ]
    places = [item.place for item in testbed.progress[sessions[-1]]]
    assert places == sorted(places, reverse=True) and places[0] == 5
    # Each prefix was computed once, so no session was preempted.
    verifier = testbed.world.nodes["target"].machine.roles[Role.VERIFIER]
    assert isinstance(verifier, Verifier)
    assert verifier.counters.prefills <= 8 * (200 // 64 + 1)


def test_queued_session_moves_to_a_free_verifier() -> None:
    testbed = ProgressCluster()
    testbed.leader_node()
    for name in ("one", "two"):
        testbed.target(name, leads=False, max_sessions=2, max_waiting=8)
        testbed.slow_down(name, 0.01)
    testbed.world.connect("leader", "one", 0.001)
    requests = [contract(prompt(5, i), max_tokens=60) for i in range(4)]
    sessions = [testbed.open(each, leader="leader") for each in requests]
    testbed.finish(until=lambda: len(testbed.streams[sessions[0]]) > 10)
    assert not testbed.streams[sessions[2]] and not testbed.streams[sessions[3]]
    ages: list[int | None] = []
    testbed.world.connect("leader", "two", 0.001).intercept = lambda sender, channel, message: (
        ages.append(message.age_ms) if isinstance(message, Assign) else None,
        [(0.0, message)],
    )[1]
    testbed.finish(until=lambda: len(testbed.streams[sessions[3]]) > 5)
    assert len(testbed.streams[sessions[0]]) < 60, "it moved while the first verifier was full"
    assert len(ages) == 1 and ages[0] and ages[0] > 100, "they keep their place in line"
    testbed.finish(*sessions)
    for session, each in zip(sessions, requests):
        testbed.check(session, each)


def test_growing_streams_requeue_and_stay_correct() -> None:
    """Short streams taught the verifier to expect short ones; then six long ones come, and three of them fit."""
    testbed = ProgressCluster()
    testbed.target(positions=1000, max_waiting=16, max_nodes=15)
    held = testbed.slow_down("target", 0.001)
    short = [testbed.open(contract(prompt(20, i), max_tokens=5)) for i in range(4)]
    testbed.finish(*short)
    requests = [contract(prompt(80, i), max_tokens=250) for i in range(6)]
    sessions = [testbed.open(each) for each in requests]
    testbed.finish(until=lambda: all(len(testbed.streams[session]) > 5 for session in sessions))
    testbed.finish(*sessions)
    for session, each in zip(sessions, requests):
        testbed.check(session, each)
    assert max(held) <= 1000
    ends = [testbed.progress.get(session, []) for session in sessions]
    assert not ends[0] and ends[-1], "the oldest session stays and the newest is evicted"


@pytest.mark.parametrize("features", [ALL_FEATURES, OLD_FEATURES], ids=["new", "old"])
def test_a_prompt_that_fills_the_context_is_answered_on_a_machine_ten_times_slower(features: frozenset[int]) -> None:
    """4,000 positions at 0.1 s take 400 s, but a silent verifier times out after 60 s."""
    testbed = ProgressCluster()
    testbed.leader_node()
    testbed.target("one", leads=False)
    testbed.slow_down("one", 0.1)
    testbed.world.connect("leader", "one", 0.001, features=features)
    request = contract(prompt(4000), max_tokens=5)
    session = testbed.open(request, leader="leader")
    testbed.finish(session)
    testbed.check(session, request)
    assert testbed.world.now > 390
    if features is ALL_FEATURES:
        read = [item.computed for item in testbed.progress[session]]
        assert read == sorted(read) and len(read) > 30 and testbed.progress[session][0].of == 4000


def test_a_leader_of_an_earlier_version_is_refused_rather_than_left_in_silence() -> None:
    testbed = ProgressCluster()
    testbed.leader_node()
    testbed.target("one", leads=False, max_sessions=1, max_waiting=8)
    testbed.world.connect("leader", "one", 0.001, features=OLD_FEATURES)
    request = contract(max_tokens=60)
    first, second = testbed.open(request, leader="leader"), testbed.open(request, leader="leader")
    testbed.finish(first, second)
    testbed.check(first, request)
    refused = testbed.ends[second]
    assert isinstance(refused, Failed) and refused.code == ErrorCode.OVERLOADED


def test_verify_before_admission_is_rejected() -> None:
    testbed = ProgressCluster()
    testbed.target(max_sessions=1, max_waiting=8)
    testbed.open(contract(max_tokens=600))
    second = testbed.open(contract(max_tokens=60))
    testbed.finish(until=lambda: second in testbed.progress)
    verifier = testbed.world.nodes["target"].machine.roles[Role.VERIFIER]
    assert isinstance(verifier, Verifier)
    (waiting,) = (each for each in verifier.sessions.values() if not each.assigned)
    early = Verify(round=1, position=waiting.chain.position, base=waiting.chain.digest[:16], tokens=())
    (refusal,) = (each for each in verifier.handle(Received(*waiting.key, early), 0.0) if isinstance(each, Refuse))
    assert (refusal.error.code, refusal.error.clause) == (ErrorCode.MESSAGE_UNEXPECTED, "V-1")


def test_an_error_names_the_true_cause() -> None:
    testbed = ProgressCluster(leader=LeaderConfig(answer_patience=5.0))
    testbed.leader_node()
    testbed.target("one", leads=False)
    testbed.world.connect("leader", "one", 0.001)
    request = contract(max_tokens=60)
    session = testbed.open(request, leader="leader")
    testbed.finish(until=lambda: len(testbed.streams[session]) > 10)
    compute, _ = testbed.world.nodes["one"].run[Role.VERIFIER]
    testbed.world.nodes["one"].run[Role.VERIFIER] = (compute, lambda work: 1e6)
    testbed.finish(session)
    failed = testbed.ends[session]
    assert isinstance(failed, Failed) and "no answer within 5 s" in failed.text


def test_overload_is_rejected_with_staggered_retry_times() -> None:
    testbed = ProgressCluster()
    testbed.target(max_sessions=4, max_waiting=8)
    request = contract(max_tokens=40)
    first = [testbed.open(request) for _ in range(4)]
    testbed.finish(*first)
    before = testbed.world.now
    crowd = [testbed.open(request) for _ in range(200)]
    testbed.finish(until=lambda: len(testbed.ends) >= 4 + 188)
    assert testbed.world.now < before + 0.1
    times = [end.retry for end in testbed.ends.values() if isinstance(end, Failed)]
    assert len(times) == 188 and all(times) and times == sorted(times) and times[-1] > 10 * times[0]
    testbed.finish(*crowd)
    assert sum(not isinstance(testbed.ends[session], Failed) for session in crowd) == 12


def test_queue_timeout_rejects_the_session() -> None:
    testbed = ProgressCluster()
    testbed.target(max_sessions=1, max_waiting=8, max_wait=3.0)
    long, short = contract(max_tokens=400), contract(max_tokens=5)
    first, second = testbed.open(long), testbed.open(short)
    testbed.finish(first, second)
    testbed.check(first, long)
    refused = testbed.ends[second]
    assert isinstance(refused, Failed) and refused.code == ErrorCode.OVERLOADED and refused.retry


def test_full_leader_sends_a_retry_time() -> None:
    testbed = ProgressCluster(leader=LeaderConfig(max_sessions=2))
    testbed.target()
    request = contract(max_tokens=20)
    sessions = [testbed.open(dataclasses.replace(request)) for _ in range(4)]
    testbed.finish(*sessions)
    failures = [testbed.ends[session] for session in sessions[2:]]
    assert all(isinstance(failed, Failed) and failed.retry is not None and failed.retry > 0 for failed in failures)


def test_full_drafter_evicts_the_newest_session() -> None:
    testbed = ProgressCluster()
    testbed.target()
    drafter = testbed.drafter("drafter", 0.9, positions=600)
    short = [testbed.open(contract(prompt(20, i), max_tokens=8)) for i in range(4)]
    testbed.finish(*short)
    requests = [contract(prompt(60, i), max_tokens=300) for i in range(4)]
    sessions = [testbed.open(each) for each in requests]
    seen: list[tuple[int, int]] = []
    testbed.world.observe = lambda node, event: seen.append(
        (len(drafter.sessions), sum(each.size for each in drafter.sessions.values()))
    )
    testbed.finish(*sessions)
    for session, each in zip(sessions, requests):
        testbed.check(session, each)
    numbers, sizes = zip(*seen)
    assert max(numbers) >= 2 and 500 < max(sizes) <= 600 + 64, "the limit may be exceeded by one ADVANCE"
    stats = [testbed.ends[session].stats for session in sessions]
    assert stats[0].rounds < stats[-1].rounds, "the first keeps its drafter to the end"


def test_next_turn_reuses_the_cache() -> None:
    """A prompt that extends the previous conversation reuses its cache. Another client's prompt does not."""
    testbed = ProgressCluster()
    testbed.target(keeps=True, positions=4000, max_waiting=8)
    testbed.slow_down("target", 0.01)
    verifier = testbed.world.nodes["target"].machine.roles[Role.VERIFIER]
    assert isinstance(verifier, Verifier)
    request = contract(prompt(600), max_tokens=50)
    first = testbed.open(request)
    testbed.finish(first)
    history = prompt(600) + tuple(testbed.streams[first])
    begun = testbed.world.now
    again = contract((*history, 7, 8, 9), max_tokens=20)
    second = testbed.open(again)
    testbed.finish(second)
    testbed.check(second, again)
    assert verifier.memory.reused == len(history) - 1 and testbed.world.now - begun < 2.0
    # The cache lasts ten minutes, unless the memory is needed earlier.
    testbed.finish(until=lambda: not verifier.memory.cache.kept)
    assert 590 < testbed.world.now - begun < 620


@pytest.mark.parametrize("fails", [False, True])
def test_cancelled_response_keeps_its_prefix_cached(fails: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The user cancels a long response, usually during a forward pass, and sends another prompt."""
    testbed = ProgressCluster()
    testbed.target(keeps=True, positions=4000, max_waiting=8)
    testbed.slow_down("target", 0.01)
    node, client = testbed.world.nodes["target"], testbed.world.nodes["client"]
    verifier = node.machine.roles[Role.VERIFIER]
    assert isinstance(verifier, Verifier)
    first = testbed.open(contract(prompt(600), max_tokens=500))
    run, took = node.run[Role.VERIFIER]
    computing: list[bool] = []

    def compute(at: SimNode, job: int, result: Any, took: float) -> None:
        done = Computed(job, error="no memory for this forward") if fails and computing else Computed(job, result)
        testbed.world.at(testbed.world.now + took, at.later, at.life, done)

    def computed(work: Any) -> Any:
        if len(testbed.streams[first]) > 30 and not computing:
            computing.append(True)
        return run(work)

    node.run[Role.VERIFIER] = (computed, took)
    monkeypatch.setattr(testbed.world, "compute", compute)
    testbed.finish(until=lambda: bool(computing))
    close = testbed.clients.close(first)
    testbed.world.perform("client", client.machine.perform(Role.CLIENT, close, testbed.world.now))
    testbed.finish(until=lambda: not verifier.sessions and verifier.job is None)
    if fails:
        assert not verifier.memory.cache.kept, "the cache is dropped when the model's state is unknown"
        return
    history = prompt(600) + tuple(testbed.streams[first])
    again = contract((*history, 7, 8, 9), max_tokens=20)
    begun = testbed.world.now
    second = testbed.open(again)
    testbed.finish(second)
    testbed.check(second, again)
    assert verifier.memory.reused >= len(history) - 8 and testbed.world.now - begun < 2.0


def test_shared_prefix_is_prefilled_once() -> None:
    """Eight questions under one system prompt of 600 tokens, at the same time."""
    testbed = ProgressCluster()
    testbed.target(keeps=True, shares=True, positions=9000, max_waiting=8)
    testbed.slow_down("target", 0.01)
    verifier = testbed.world.nodes["target"].machine.roles[Role.VERIFIER]
    assert isinstance(verifier, Verifier)
    requests = [contract((*prompt(600), *prompt(20 + i, 3 * i + 1)), max_tokens=10) for i in range(8)]
    sessions = [testbed.open(each) for each in requests]
    testbed.finish(*sessions)
    for session, each in zip(sessions, requests):
        testbed.check(session, each)
    assert verifier.memory.reused == 7 * 600 and verifier.counters.prefills < 2 * 600 // 64


def test_short_prefix_is_shared_without_evicting_its_chat() -> None:
    """Most chats begin with the same system prompt of some thirty tokens."""
    testbed = ProgressCluster()
    testbed.target(keeps=True, shares=True, positions=9000, max_waiting=8)
    verifier = testbed.world.nodes["target"].machine.roles[Role.VERIFIER]
    assert isinstance(verifier, Verifier)
    system, reused = prompt(30), 0

    def ask(text: tuple[int, ...], known: int) -> tuple[int, ...]:
        nonlocal reused
        request = contract(text, max_tokens=9)
        session = testbed.open(request)
        testbed.finish(session)
        testbed.check(session, request)
        reused += known
        assert verifier.memory.reused == reused
        return (*text, *testbed.streams[session])

    ask((*system, 5), 0)
    chat = ask((*system, *prompt(100, 7)), 30)
    ask((*system, 8, 9), 30)
    ask((*chat, 4), len(chat) - 1)
    assert [len(left.tokens) for left in verifier.memory.cache.kept] == [39, len(chat) + 9], "one short prefix stays"


def test_cache_domain_derivation_and_opt_out() -> None:
    one = domain_of(None, b"a" * 32, b"secret")
    assert one == domain_of(None, b"a" * 32, b"secret") != domain_of(None, b"b" * 32, b"secret")
    assert one != domain_of(None, b"a" * 32, b"another"), "the domain must depend on the secret"
    assert domain_of(bytes(32), b"a" * 32, b"") is None and domain_of(b"x" * 32, b"a" * 32, b"") == b"x" * 32


@given(st.lists(st.integers(0, 2), max_size=60), st.lists(st.integers(0, 2), max_size=60), st.integers(0, 60))
def test_common_prefix(one: list[int], other: list[int], shared: int) -> None:
    other = one[:shared] + other
    expected = next((i for i, (a, b) in enumerate(zip(one, other)) if a != b), min(len(one), len(other)))
    assert common(tuple(one), tuple(other)) == expected


def test_prefix_cache_shrinks_for_running_sessions() -> None:
    cache = PrefixCache()
    for number in range(3):
        assert cache.keep((1, number), b"d", tuple(range(100)), float(number))
    assert not cache.keep((1, 9), b"d", tuple(range(10)), 0.0), "the prefix is too short to cache"
    assert cache.shrink(250, 3.0) == [(1, 0)]
    assert cache.take(b"e", tuple(range(100))) is None and cache.take(b"d", tuple(range(1, 100))) is None
    assert cache.take(b"d", tuple(range(90))) == ((1, 1), 90)
    assert cache.shrink(None, 2.0 + RETENTION_S) == [(1, 2)]
