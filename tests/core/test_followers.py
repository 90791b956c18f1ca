"""Sessions with a follower: a standby verifier that keeps its KV cache up to date.

A crashed, stalled, full or draining verifier costs one round and changes no token. `FollowerCluster` is the simulated
cluster.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto.policy._followers import FollowerCandidate, FollowerPolicy
from dsdproto.registry import CommitProfile, ErrorCode, Role
from dsdproto.roles.leader import LeaderConfig
from dsdproto.roles.verifier.followers import Followers
from dsdproto.wire.messages import Assign, Assigned, Capacity, Error, Follow, Followed, Release, Verify
from tests.core.follower_cluster import NAMES, FollowerCluster, _with_latency, prompt
from tests.support.simulated_cluster import Cluster, contract, target_only

OLD_FEATURES = frozenset({1, 3, 5})
"""Features of a node that was built before FOLLOWERS."""


LONG_REQUEST = contract(prompt(1000), max_tokens=400)


@pytest.mark.parametrize("followers", [0, 1])
def test_follower_avoids_a_full_prefill_on_failover(followers: int) -> None:
    testbed = FollowerCluster(leader=LeaderConfig())
    session = testbed.open(LONG_REQUEST, leader="leader", followers=followers)
    if followers:
        testbed.finish(until=lambda: bool(testbed.leader.sessions))
        standby = testbed.wait_for_follower()
    else:
        testbed.finish(until=lambda: len(testbed.streams[session]) > 40)
        standby = next(name for name in NAMES[:2] if name != testbed.serving())
    first, now = testbed.serving(), testbed.world.now
    assert first != standby
    testbed.world.crash(first)
    testbed.finish(session)
    testbed.check(session, LONG_REQUEST)
    pause = testbed.longest_pause(now)
    assert pause < 0.1 if followers else pause > 2.0
    assert testbed.leader.changeovers == followers
    assert len(testbed.sent("leader", Assign)) == 2, "a follower needs no second ASSIGN"


def test_no_follower_unless_allowed_and_useful() -> None:
    for request, followers in ((LONG_REQUEST, 0), (contract(prompt(20), max_tokens=60), 1)):
        testbed = FollowerCluster(leader=LeaderConfig())
        session = testbed.open(request, leader="leader", followers=followers)
        testbed.finish(session)
        testbed.check(session, request)
        assert len(testbed.sent("leader", Assign)) == 1 and not testbed.sent("leader", Follow)


def test_old_verifier_takes_over_without_following() -> None:
    testbed = FollowerCluster("one")
    testbed.target("old", leads=False)
    testbed.join("old", OLD_FEATURES)
    request = contract(prompt(100), max_tokens=60)
    session = testbed.open(request, leader="leader", followers=1)
    testbed.finish(until=lambda: len(testbed.streams[session]) > 20)
    assert testbed.serving() == "one" and not testbed.sent("leader", Follow)
    testbed.world.crash("one")
    testbed.finish(session)
    testbed.check(session, request)


def test_failover_to_a_current_follower_within_a_second() -> None:
    testbed = FollowerCluster()
    session = testbed.open(LONG_REQUEST, leader="leader", followers=1)
    testbed.finish(until=lambda: bool(testbed.leader.sessions))
    standby, first, now = testbed.wait_for_follower(), testbed.serving(), testbed.world.now
    run, _ = testbed.world.nodes[first].run[Role.VERIFIER]
    testbed.world.nodes[first].run[Role.VERIFIER] = (run, lambda work: 1e6)
    testbed.finish(session)
    testbed.check(session, LONG_REQUEST)
    assert testbed.longest_pause(now) < 2.2
    assert standby != first


def test_follower_updates_are_batched() -> None:
    testbed = FollowerCluster()
    request = contract(prompt(64), max_tokens=120)
    session = testbed.open(request, leader="leader", followers=1)
    testbed.finish(session)
    updates = testbed.sent("leader", Follow)
    assert updates and all(len(follow.tokens) >= 16 for follow in updates)
    assert sum(len(follow.tokens) for follow in updates) > 60
    answered = [message.position for message in testbed.sent("one", Followed) + testbed.sent("two", Followed)]
    assert answered == sorted(set(answered)) and answered[0] >= 64


def test_draining_migrates_sessions_without_a_pause() -> None:
    testbed = FollowerCluster(leader=LeaderConfig())
    session = testbed.open(LONG_REQUEST, leader="leader")
    testbed.finish(until=lambda: len(testbed.streams[session]) > 10)
    first, now = testbed.serving(), testbed.world.now
    node = testbed.world.nodes[first]
    node.perform(node.machine.perform(Role.VERIFIER, testbed.verifier(first).leave(30.0, node.now), node.now))
    testbed.finish(until=lambda: not testbed.verifier(first).sessions)
    assert testbed.serving() != first and session not in testbed.ends
    assert testbed.longest_pause(now) < 0.04, "at most 2.5 normal rounds"
    other = testbed.open(LONG_REQUEST, leader="leader")
    testbed.finish(session, other)
    testbed.check(session, LONG_REQUEST)
    testbed.check(other, LONG_REQUEST)
    assert not testbed.verifier(first).sessions and testbed.verifier(first).counters.refused == 0


def test_the_last_verifier_serves_on_until_it_is_gone() -> None:
    testbed = FollowerCluster("one")
    session = testbed.open(LONG_REQUEST, leader="leader")
    testbed.finish(until=lambda: len(testbed.streams[session]) > 10)
    node = testbed.world.nodes["one"]
    node.perform(node.machine.perform(Role.VERIFIER, testbed.verifier("one").leave(30.0, node.now), node.now))
    testbed.finish(session)
    testbed.check(session, LONG_REQUEST)


def test_followers_are_evicted_for_sessions_without_error() -> None:
    """Two verifiers with room for 3,000 positions each; one session has a follower, then three more come."""
    testbed = FollowerCluster(positions=3000)
    requests = [contract(prompt(900), max_tokens=300), *(contract(prompt(950 + i), max_tokens=40) for i in (1, 2, 3))]
    sessions = [testbed.open(requests[0], leader="leader", followers=1)]
    testbed.finish(until=lambda: bool(testbed.leader.sessions))
    standby = testbed.wait_for_follower()
    sessions += [testbed.open(each, leader="leader") for each in requests[1:]]
    testbed.finish(*sessions)
    for session, each in zip(sessions, requests):
        testbed.check(session, each)
    assert [error.code for error in testbed.sent(standby, Error)] == [ErrorCode.OVERLOADED]
    assert not testbed.leader.refused


def test_session_reuses_its_cache_after_reconnecting() -> None:
    testbed = FollowerCluster("one", keeps=True)
    session = testbed.open(LONG_REQUEST, leader="leader")
    testbed.finish(until=lambda: len(testbed.streams[session]) > 10)
    testbed.world.cut(testbed.links_by_name["one"])
    testbed.world.at(testbed.world.now + 2.0, testbed.join, "one")
    now = testbed.world.now
    testbed.finish(session)
    testbed.check(session, LONG_REQUEST)
    assert testbed.longest_pause(now) < 2.2
    assert (testbed.sent("one", Assigned)[-1].computed or 0) >= 1000


def test_diverging_follower_is_detected() -> None:
    testbed = FollowerCluster("one", checks=True)
    testbed.target("liar", leads=False, options="v=512,s=8", checks=True)
    liar = testbed.world.nodes["liar"].machine
    offers = testbed.world.nodes["one"].machine.hello.models
    liar.hello = type(liar.hello)(
        **{f: getattr(liar.hello, f) for f in liar.hello.__dataclass_fields__} | {"models": offers}
    )
    config = testbed.verifier("liar").config
    testbed.verifier("liar").config = type(config)(
        **{f: getattr(config, f) for f in config.__dataclass_fields__} | {"offer": offers[0]}
    )
    testbed.join("liar")
    request = contract(prompt(64), max_tokens=120)
    session = testbed.open(request, leader="leader", followers=1)
    testbed.finish(session)
    testbed.check(session, request)
    notes = [
        item.text
        for item in testbed.world.nodes["leader"].delivered
        if "compute different tokens" in getattr(item, "text", "")
    ]
    assert len(notes) == 1
    assert any(message.differs is not None for message in testbed.sent("liar", Followed))


def test_load_reports_are_limited_to_one_per_second() -> None:
    testbed = FollowerCluster("one")
    sessions = [testbed.open(contract(prompt(50 + i), max_tokens=150), leader="leader") for i in range(3)]
    testbed.finish(*sessions)
    testbed.world.run()
    reports = [(at, message) for at, name, kind, message in testbed.world.log if kind == "Capacity"]
    assert reports[0][1].sessions == 0 and max(message.sessions for _, message in reports) == 3
    assert any((message.busy or 0) > 20_000 for _, message in reports)
    last = reports[-1][1]
    assert (last.sessions, last.room, last.leaving_ms) == (0, 64, None) and (last.busy or 0) < 15_000
    assert all(after - before > 0.99 for (before, _), (after, _) in pairwise(reports[1:]))


EVENTS = st.sampled_from(["crash", "cut", "leave", "stall", "run", "run"])


@settings(max_examples=30, deadline=None, derandomize=True, print_blob=True)
@given(events=st.lists(st.tuples(EVENTS, st.integers(0, 2), st.integers(1, 40)), max_size=6), keeps=st.booleans())
def test_verifier_faults_do_not_change_the_stream(events: list[tuple[str, int, int]], keeps: bool) -> None:
    """Verifiers crash, disconnect, drain and stall in any order. One of them eventually returns."""
    testbed = FollowerCluster(*NAMES, keeps=keeps)
    request = contract(prompt(30), max_tokens=80)
    session = testbed.open(request, leader="leader", followers=2)
    world = testbed.world
    for what, who, steps in events:
        name, node = NAMES[who], world.nodes[NAMES[who]]
        if what == "crash" and node.alive:
            world.crash(name)
        elif what == "cut" and testbed.links_by_name[name].up:
            world.cut(testbed.links_by_name[name])
            testbed.join(name)
        elif what == "leave" and node.alive:
            node.perform(node.machine.perform(Role.VERIFIER, testbed.verifier(name).leave(5.0, node.now), node.now))
        elif what == "stall":
            run, _ = node.run[Role.VERIFIER]
            node.run[Role.VERIFIER] = (run, lambda work: 1e6)
        soon = world.now + 0.02 * steps
        while session not in testbed.ends and world._heap and world._heap[0][0] < soon:
            world.step()
    testbed.target("last", leads=False)
    testbed.join("last")
    testbed.finish(session)
    testbed.check(session, request)


@given(st.lists(st.builds(FollowerCandidate, st.floats(0, 1), st.booleans()), max_size=6), st.integers(0, 1 << 64))
def test_follower_has_spare_capacity_and_prefers_another_machine(
    candidates: list[FollowerCandidate], draw: int
) -> None:
    policy = FollowerPolicy()
    chosen = policy.choose(candidates, draw)
    fit = [candidate for candidate in candidates if candidate.busy <= policy.most_busy]
    assert (chosen is None) == (not fit)
    if chosen is not None:
        assert candidates[chosen] in fit
        assert not candidates[chosen].together or all(candidate.together for candidate in fit)


def test_follower_is_the_better_of_two_random_choices() -> None:
    candidates = [FollowerCandidate(busy=0.1 * i) for i in range(7)]
    found = [FollowerPolicy().choose(candidates, draw) for draw in range(200)]
    assert set(found) == set(range(6)), "any verifier but the busiest can be chosen"
    assert found.count(0) > found.count(5)


def test_follower_session_sends_expected_messages() -> None:
    testbed = FollowerCluster()
    session = testbed.open(contract(prompt(64), max_tokens=60), leader="leader", followers=1)
    testbed.finish(session)
    assert all(message.leaving_ms is None for message in testbed.sent("one", Capacity))
    assert testbed.sent("leader", Release) and testbed.sent("leader", Verify)


class Full(Followers[Any]):
    """Rejects every follower for lack of capacity."""

    def take(self, *_: Any) -> bool:
        return False


def test_a_follower_that_had_not_answered_yet_is_assigned_like_any_other() -> None:
    """The follower is full, but the verifier is lost before that rejection arrives."""
    testbed = FollowerCluster(leader=LeaderConfig())
    session = testbed.open(LONG_REQUEST, leader="leader", followers=1)
    testbed.finish(until=lambda: any(message.follow for message in testbed.sent("leader", Assign)))
    first = testbed.serving()
    (standby,) = {*NAMES[:2]} - {first}
    testbed.verifier(standby).followers = Full()
    testbed.world.crash(first)
    testbed.finish(session)
    testbed.check(session, LONG_REQUEST)


def session_counts(testbed: FollowerCluster) -> Counter[str]:
    """Sessions by verifier."""
    workers = [session.verifier for session in testbed.leader.sessions.values()]
    return Counter(testbed.at(worker.key[0]) for worker in workers if worker is not None)


@pytest.mark.slow
def test_running_sessions_move_to_a_verifier_that_joins_and_then_stay() -> None:
    testbed = FollowerCluster("one", leader=LeaderConfig())
    requests = [contract(prompt(40 + i), max_tokens=4000) for i in range(8)]
    sessions = [testbed.open(each, leader="leader") for each in requests]
    testbed.finish(until=lambda: testbed.world.now > 3.0)
    testbed.target("two", leads=False)
    testbed.world.nodes["two"].run[Role.VERIFIER] = _with_latency(testbed.world.nodes["two"].run[Role.VERIFIER][0])
    testbed.join("two")
    testbed.finish(until=lambda: testbed.world.now > 25.0)
    settled, moves = session_counts(testbed), testbed.leader.changeovers
    assert (settled["one"], settled["two"], moves) == (5, 3, 3)
    testbed.finish(until=lambda: testbed.world.now > 32.0)
    assert session_counts(testbed) == settled and testbed.leader.changeovers == moves, "sessions do not migrate back"
    for session, each in zip(sessions, requests):
        stream = tuple(testbed.streams[session])
        assert stream == target_only(replace(each, max_tokens=len(stream)))


@pytest.mark.slow
def test_long_sessions_migrate_to_a_busy_verifier() -> None:
    """The first migrated session saturates the new verifier, so a mere follower would never catch up (clause V-16)."""
    testbed = FollowerCluster("one", leader=LeaderConfig())
    requests = [contract(prompt(500 + i), max_tokens=4000) for i in range(6)]
    sessions = [testbed.open(each, leader="leader", drafters=0) for each in requests]
    testbed.finish(until=lambda: all(len(testbed.streams[session]) > 5 for session in sessions))
    testbed.target("two", leads=False)
    testbed.world.nodes["two"].run[Role.VERIFIER] = _with_latency(testbed.world.nodes["two"].run[Role.VERIFIER][0])
    testbed.join("two")
    joined = testbed.world.now
    testbed.finish(until=lambda: testbed.world.now > joined + 40.0)
    assert session_counts(testbed) == {"one": 4, "two": 2} and testbed.leader.changeovers == 2
    for session, each in zip(sessions, requests):
        stream = tuple(testbed.streams[session])
        assert stream == target_only(replace(each, max_tokens=len(stream)))


@pytest.mark.slow
def test_sessions_alone_at_their_verifier_stay_there() -> None:
    testbed = FollowerCluster(leader=LeaderConfig())
    requests = [contract(prompt(40 + i), max_tokens=1000) for i in range(2)]
    sessions = [testbed.open(each, leader="leader") for each in requests]
    testbed.finish(*sessions)
    assert testbed.leader.changeovers == 0 and not testbed.sent("leader", Follow)


@pytest.mark.parametrize("followers", [0, 1])
def test_new_leader_reuses_the_cache_of_its_follower(followers: int) -> None:
    """Three nodes that lead, verify and vote; the first dies in mid-stream."""
    cluster, names = Cluster(leader=LeaderConfig()), ("ada", "bob", "cid")
    for name in names:
        cluster.target(name, votes=True, keeps=True)
        cluster.world.nodes[name].run[Role.VERIFIER] = _with_latency(cluster.world.nodes[name].run[Role.VERIFIER][0])
    for one, other in (("ada", "bob"), ("ada", "cid"), ("bob", "cid")):
        cluster.world.connect(one, other, 0.001)
    request = contract(prompt(1000), max_tokens=300, commit=CommitProfile.QUORUM)
    session = cluster.open(request, leader="ada", followers=followers)
    cluster.finish(until=lambda: len(cluster.streams[session]) > 250)
    cluster.world.crash("ada")
    times = [cluster.world.now]
    cluster.resume(session, "bob")
    while len(cluster.streams[session]) < 280:  # some were voted on already, and come at once
        before = len(cluster.streams[session])
        cluster.finish(until=lambda: len(cluster.streams[session]) > before)  # noqa: B023
        times.append(cluster.world.now)
    pause = max(after - before for before, after in pairwise(times))
    assert pause < 0.8 if followers else pause > 2.0
    cluster.finish(session)
    cluster.check(session, request)


@pytest.mark.slow
def test_busy_verifier_does_not_starve_followers() -> None:
    """Clause V-16: with three alternating sessions, the verifier's queue is never empty."""
    testbed = FollowerCluster()
    requests = [contract(prompt(20 + n), max_tokens=900, seed=n) for n in range(6)]
    served = [testbed.open(each, leader="leader", drafters=0) for each in requests]
    testbed.finish(until=lambda: all(len(testbed.streams[session]) > 5 for session in served))
    followed = testbed.open(contract(prompt(300), max_tokens=900, seed=9), leader="leader", drafters=0, followers=1)
    testbed.finish(until=lambda: any(session.followers for session in testbed.leader.sessions.values()))
    begin = testbed.world.now
    testbed.finish(until=lambda: testbed.world.now > begin + 10)
    assert followed not in testbed.ends
    shares = [testbed.verifier(name).counters.followed for name in NAMES[:2]]
    assert max(shares) > 100, shares
