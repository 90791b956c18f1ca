"""End-to-end simulated sessions: the output equals target-only decoding, whatever the drafters do."""

from __future__ import annotations

import dataclasses
import sys
from collections import Counter

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from dsdproto.effects import Show
from dsdproto.errors import PeerError
from dsdproto.policy.routing import RoundRobin
from dsdproto.registry import ErrorCode, Finish, Role
from dsdproto.roles.client import Completed, Failed
from dsdproto.roles.leader import LeaderConfig
from dsdproto.roles.verifier import Verifier
from dsdproto.roles.verifier.leaving import refuse
from dsdproto.wire.messages import Capacity, Propose, Verdict
from tests.support.simulated_cluster import Cluster, contract, target_only

SAMPLINGS = [
    {},
    {"temperature": 0.8},
    {"temperature": 1.3, "top_k": 40, "top_p": 0.9, "seed": 2**64 - 1},
]


@pytest.mark.parametrize("sampling", SAMPLINGS)
@pytest.mark.parametrize("agreements", [(), (1.0,), (0.8,), (0.0,), (0.8, 0.5, 0.9)])
@pytest.mark.parametrize("width", [1, 3])
def test_stream_equals_target_alone(sampling, agreements, width):
    cluster = Cluster(leader=LeaderConfig(width=width))
    cluster.target()
    for number, agreement in enumerate(agreements, start=1):
        cluster.drafter(f"drafter{number}", agreement, number=number)
    request = contract(max_tokens=50, **sampling)
    session = cluster.open(request)
    cluster.finish(session)
    end = cluster.check(session, request)
    assert end.finish is Finish.LENGTH
    stats = end.stats
    assert stats.drafted == stats.accepted + sum(stats.waste)
    assert stats.accepted <= stats.verified <= stats.drafted
    if not agreements:
        assert stats.rounds == 50
    if agreements and min(agreements) >= 0.8:
        assert stats.rounds < 35


def test_the_router_is_asked_once_for_each_session():
    cluster = Cluster(leader=LeaderConfig(router=RoundRobin()))
    leader = cluster.leader_node()
    for name in ("one", "two"):
        cluster.target(name, leads=False)
        cluster.world.connect("leader", name, 0.001)
    sessions = [cluster.open(contract(max_tokens=20), leader="leader", drafters=0) for _ in range(8)]
    cluster.world.run(lambda: len(leader.sessions) == len(sessions))
    assert sorted(Counter(each.verifier.key[0] for each in leader.sessions.values()).values()) == [4, 4]
    cluster.finish(*sessions)


def test_good_drafts_save_forwards():
    forwards = {}
    for agreement in (0.0, 0.5, 0.9, 1.0):
        cluster = Cluster()
        cluster.target()
        cluster.drafter("drafter", agreement)
        request = contract(max_tokens=200)
        session = cluster.open(request)
        cluster.finish(session)
        forwards[agreement] = cluster.check(session, request).stats.rounds
    assert 200 >= forwards[0.0] > forwards[0.5] > forwards[0.9] > forwards[1.0]
    assert forwards[1.0] < 50


def test_stop_token_inside_a_draft_ends_the_stream_there():
    request = contract(max_tokens=200)
    stream = target_only(request)
    stop = stream[37]
    first = stream.index(stop)
    request = contract(max_tokens=200, stop=(stop,))
    cluster = Cluster()
    cluster.target()
    cluster.drafter("drafter", 1.0)
    session = cluster.open(request)
    cluster.finish(session)
    end = cluster.check(session, request)
    assert end.finish is Finish.STOP_TOKEN
    assert len(cluster.streams[session]) == first + 1


def test_context_full_ends_the_stream():
    cluster = Cluster()
    cluster.target()
    request = contract(prompt=(7,) * 4000, max_tokens=5000)
    session = cluster.open(request)
    cluster.finish(session)
    end = cluster.ends[session]
    assert isinstance(end, Completed) and end.finish is Finish.CONTEXT_FULL
    assert len(cluster.streams[session]) == 4096 - 4000


@pytest.mark.parametrize(("context", "drafts"), [(10, False), (30, True)])
def test_a_drafter_with_a_shorter_context_ends_no_session(context, drafts):
    """The drafter rejects an overlong prompt and stops at its context limit, but drafts for shorter sequences."""
    cluster = Cluster()
    cluster.target()
    cluster.drafter("drafter", 1.0, context=context)
    for prompt, drafted in ((tuple(range(1, 11)), drafts), ((1,), True)):
        request = contract(prompt=prompt, max_tokens=80)
        session = cluster.open(request)
        cluster.finish(session)
        end = cluster.check(session, request)
        assert end.finish is Finish.LENGTH and bool(end.stats.accepted) == drafted and end.stats.accepted < context


def test_four_sessions_share_forwards():
    cluster = Cluster()
    cluster.target()
    cluster.drafter("drafter", 0.8)
    requests = [contract((seed, 2, 3), max_tokens=60, temperature=0.8, seed=seed) for seed in range(1, 5)]
    sessions = [cluster.open(t) for t in requests]
    cluster.finish(*sessions)
    rounds = sum(cluster.check(s, t).stats.rounds for s, t in zip(sessions, requests))
    verifier = next(m for m in cluster.world.nodes["target"].machine.roles.values() if hasattr(m, "counters"))
    assert verifier.counters.verdicts == rounds
    assert verifier.counters.forwards < 0.6 * rounds


def test_sessions_of_a_local_leader_are_always_batched():
    cluster = Cluster()
    cluster.target()
    requests = [contract((seed, 2, 3), max_tokens=40, seed=seed) for seed in range(1, 5)]
    sessions = [cluster.open(t, drafters=0) for t in requests]
    cluster.finish(*sessions)
    verifier = cluster.world.nodes["target"].machine.roles[Role.VERIFIER]
    assert isinstance(verifier, Verifier)
    assert verifier.counters.verdicts == 160
    # The first few begin one by one.
    assert verifier.counters.forwards <= 44


def test_leader_at_the_edge_with_a_far_verifier():
    cluster = Cluster()
    cluster.target(leads=False)
    cluster.leader_node()
    cluster.drafter("drafter", 0.9, leader="leader")
    cluster.world.connect("leader", "target", delay=0.04)
    request = contract(max_tokens=80, temperature=0.8)
    session = cluster.open(request, leader="leader")
    cluster.finish(session)
    assert cluster.check(session, request).stats.rounds < 40


def test_drafters_come_and_go():
    cluster = Cluster()
    cluster.target()
    cluster.drafter("first", 0.9, number=1)
    request = contract(max_tokens=120)
    session = cluster.open(request)
    cluster.finish(until=lambda: len(cluster.streams[session]) > 30)
    cluster.drafter("second", 0.9, number=2)
    cluster.world.crash("first")
    cluster.finish(until=lambda: len(cluster.streams[session]) > 70)
    cluster.world.crash("second")
    cluster.finish(session)
    cluster.check(session, request)
    assert set(cluster.origins[session]) == {0, 1, 2}


def test_another_verifier_takes_over():
    cluster = Cluster()
    cluster.leader_node()
    for name in ("one", "two"):
        cluster.target(name, leads=False)
        cluster.world.connect("leader", name, 0.001)
    cluster.drafter("drafter", 0.8, leader="leader")
    request = contract(max_tokens=100, temperature=0.8)
    session = cluster.open(request, leader="leader")
    cluster.finish(until=lambda: len(cluster.streams[session]) > 20)
    cluster.world.crash("one")
    cluster.finish(session)
    cluster.check(session, request)


def test_unresponsive_verifier_is_dropped():
    """Its link is alive, so heartbeats do not help (clause L-8)."""
    cluster = Cluster(leader=LeaderConfig(answer_patience=5.0))
    cluster.leader_node()
    for name in ("one", "two"):
        cluster.target(name, leads=False)
        cluster.world.connect("leader", name, 0.001)
    cluster.world.links[0].intercept = lambda sender, channel, message: (
        [] if isinstance(message, Verdict) and message.round > 5 else [(0.0, message)]
    )
    request = contract(max_tokens=30)
    session = cluster.open(request, leader="leader")
    cluster.finish(session)
    cluster.check(session, request)
    assert 5.0 < cluster.world.now < 8.0


def test_stream_continues_only_with_the_same_profile():
    """Another numeric profile could produce different tokens (clause L-5), so the client gets an error."""
    cluster = Cluster()
    cluster.leader_node()
    cluster.target("one", leads=False)
    cluster.target("two", leads=False, profile=b"\x02" * 32)
    for name in ("one", "two"):
        cluster.world.connect("leader", name, 0.001)
    session = cluster.open(contract(max_tokens=60), leader="leader")
    cluster.finish(until=lambda: len(cluster.streams[session]) > 20)
    cluster.world.crash("one")
    cluster.finish(session)
    failed = cluster.ends[session]
    assert isinstance(failed, Failed) and failed.code == ErrorCode.VERIFIER_LOST


def test_a_session_returns_to_a_verifier_that_has_loaded_its_model_again():
    cluster = Cluster()
    cluster.leader_node()
    cluster.target("one", leads=False)
    node = cluster.world.nodes["one"]
    verifier = node.machine.roles[Role.VERIFIER]
    cluster.world.connect("leader", "one", 0.001)
    request = contract(max_tokens=60)
    session = cluster.open(request, leader="leader")
    cluster.finish(until=lambda: len(cluster.streams[session]) > 20 and not verifier.running)
    (key,) = verifier.sessions
    refuse(verifier, key, PeerError(ErrorCode.MODEL_UNAVAILABLE, "S-5", "unloaded"))
    effects = [Show(()), *verifier.taken(), Show((verifier.config.offer,))]
    node.perform(node.machine.perform(Role.VERIFIER, effects, node.now))
    cluster.finish(session)
    cluster.check(session, request)


def test_a_verifier_without_trees_gets_chains():
    cluster = Cluster()
    cluster.leader_node()
    cluster.target("one", leads=False)
    cluster.world.connect("leader", "one", 0.001, features=frozenset({3, 5}))
    cluster.drafter("drafter", 0.8, leader="leader")
    request = contract(max_tokens=60)
    session = cluster.open(request, leader="leader")
    cluster.finish(session)
    assert cluster.check(session, request).stats.rounds < 45
    requests = [message for _, _, kind, message in cluster.world.log if kind == "Verify"]
    assert all(message.parents is None for message in requests) and any(len(message.tokens) > 1 for message in requests)


def test_only_the_flooding_drafter_is_dropped():
    cluster = Cluster(leader=LeaderConfig(useless_messages=5))
    cluster.target()
    cluster.drafter("good", 0.9, number=1)
    flooder = cluster.drafter("flood", 0.9, number=2)
    cluster.world.links[-1].intercept = lambda sender, channel, message: (
        [(0.0, message)] * (20 if isinstance(message, Propose) else 1)
    )
    request = contract(max_tokens=60)
    session = cluster.open(request)
    cluster.finish(session)
    assert cluster.check(session, request).stats.rounds < 40
    assert not flooder.sessions
    errors = [message for _, name, kind, message in cluster.world.log if kind == "Error"]
    assert [message.clause for message in errors] == ["D-19"]


def test_without_any_verifier_left_the_client_gets_an_error_not_an_end():
    cluster = Cluster(leader=LeaderConfig(verifier_patience=3.0))
    cluster.leader_node()
    cluster.target("one", leads=False)
    cluster.world.connect("leader", "one", 0.001)
    request = contract(max_tokens=100)
    session = cluster.open(request, leader="leader")
    cluster.finish(until=lambda: len(cluster.streams[session]) > 20)
    cluster.world.crash("one")
    cluster.finish(session)
    failed = cluster.ends[session]
    assert isinstance(failed, Failed) and failed.code == ErrorCode.VERIFIER_LOST
    seen = cluster.streams[session]
    assert tuple(seen) == target_only(request)[: len(seen)]


def test_vocabulary_mismatch_is_refused_with_both_names():
    cluster = Cluster()
    cluster.target()
    session = cluster.open(contract(digest=b"\xee" * 32))
    cluster.finish(session)
    failed = cluster.ends[session]
    assert isinstance(failed, Failed) and failed.code == ErrorCode.VOCABULARY_MISMATCH
    assert "eeeeeeeeeeeeeeee" in failed.text and "0001020304050607" in failed.text and failed.clause == "S-3"


def test_a_drafter_with_another_vocabulary_is_left_out():
    cluster = Cluster()
    cluster.target()
    drafter = cluster.drafter("other", 1.0, digest=b"\xee" * 32)
    request = contract()
    session = cluster.open(request)
    cluster.finish(session)
    assert cluster.check(session, request).stats.drafted == 0
    assert not drafter.sessions


def test_max_drafters_zero_decodes_on_the_target_alone():
    cluster = Cluster()
    cluster.target()
    cluster.drafter("drafter", 1.0)
    request = contract(max_tokens=20)
    session = cluster.open(request, drafters=0)
    cluster.finish(session)
    stats = cluster.check(session, request).stats
    assert (stats.rounds, stats.drafted) == (20, 0)


def test_a_hopeless_drafter_is_released():
    cluster = Cluster(leader=LeaderConfig(hopeless_after=20))
    cluster.target()
    drafter = cluster.drafter("noise", 0.0)
    request = contract(max_tokens=120)
    session = cluster.open(request)
    cluster.finish(until=lambda: any(kind == "Detach" for _, _, kind, _ in cluster.world.log))
    assert len(cluster.streams[session]) < 120
    cluster.finish(session)
    cluster.check(session, request)
    assert not drafter.sessions


def test_a_drafter_whose_proposals_never_fit_is_released():
    """It proposes on prefixes that never existed, so it holds a slot without contributing (clause D-19)."""
    cluster = Cluster(leader=LeaderConfig(hopeless_after=20))
    cluster.target()
    drafter = cluster.drafter("lost", 1.0)
    cluster.world.links[-1].intercept = lambda sender, channel, message: [
        (0.0, _replace(message, base=b"\xaa" * 16) if isinstance(message, Propose) else message)
    ]
    request = contract(max_tokens=120)
    session = cluster.open(request)
    cluster.finish(session)
    assert cluster.check(session, request).stats.accepted == 0
    assert not drafter.sessions
    assert any(kind == "Detach" and len(cluster.streams[session]) == 120 for _, _, kind, _ in cluster.world.log)


def test_simulation_is_deterministic():
    """The simulation depends on neither the wall clock nor set iteration order."""
    logs = []
    for _ in range(2):
        cluster = Cluster()
        cluster.target()
        for number in (1, 2):
            cluster.drafter(f"drafter{number}", 0.8, number=number)
        cluster.finish(*[cluster.open(contract(max_tokens=60, temperature=0.8, seed=seed)) for seed in (1, 2)])
        logs.append(cluster.world.log)
    assert logs[0] == logs[1]


def test_a_slow_drafter_is_not_waited_for():
    cluster = Cluster()
    cluster.target()
    cluster.drafter("slow", 1.0, step=2.0)
    request = contract(max_tokens=40)
    session = cluster.open(request)
    cluster.finish(session)
    cluster.check(session, request)
    alone_time = 40 * 0.027
    assert cluster.world.now < 1.5 * alone_time + 2.0


def test_no_session_state_leaks():
    cluster = Cluster()
    leader = cluster.target()
    drafter = cluster.drafter("drafter", 0.8)
    session = cluster.open(contract(max_tokens=30))
    cluster.finish(session)
    cluster.world.run()
    assert leader is not None and not leader.sessions and not drafter.sessions
    machine = cluster.world.nodes["target"].machine
    assert not any(getattr(role, "sessions", None) for role in machine.roles.values())
    assert not machine.owners and not machine.links.keys() - {-1, -2, 2, 4}


def test_a_client_that_leaves_frees_everything():
    cluster = Cluster()
    leader = cluster.target()
    drafter = cluster.drafter("drafter", 0.8)
    session = cluster.open(contract(max_tokens=2000))
    cluster.finish(until=lambda: len(cluster.streams[session]) > 20)
    cluster.world.crash("client")
    cluster.world.run()
    assert leader is not None and not leader.sessions and not drafter.sessions


def test_close_ends_the_stream_gracefully():
    cluster = Cluster()
    cluster.target()
    request = contract(max_tokens=2000)
    session = cluster.open(request)
    cluster.finish(until=lambda: len(cluster.streams[session]) > 20)
    node = cluster.world.nodes["client"].machine
    cluster.world.perform("client", node.perform(Role.CLIENT, cluster.clients.close(session), cluster.world.now))
    cluster.finish(session)
    end = cluster.ends[session]
    assert isinstance(end, Completed) and end.finish is Finish.CLOSED
    seen = cluster.streams[session]
    assert tuple(seen) == target_only(request)[: len(seen)]


def test_an_advance_does_not_repeat_what_the_drafter_proposed():
    cluster = Cluster()
    cluster.target()
    cluster.drafter("drafter", 1.0)
    session = cluster.open(contract(max_tokens=200))
    cluster.finish(session)
    advances = [message for _, _, kind, message in cluster.world.log if kind == "Advance"]
    literal_tokens = sum(len(message.tokens) for message in advances)
    assert sum(message.ref > 0 for message in advances) > len(advances) * 0.8
    assert literal_tokens < 60


def test_message_sequence_of_a_session():
    """Check the message sequence of one round with a perfect drafter."""
    cluster = Cluster(leader=LeaderConfig(width=1, window=4))
    cluster.leader_node()
    cluster.target(leads=False)
    cluster.world.connect("leader", "target", 0.001)
    cluster.drafter("drafter", 1.0, leader="leader")
    session = cluster.open(contract(max_tokens=8), leader="leader")
    cluster.finish(session)
    cluster.world.run()
    ignored = (Propose, Capacity)
    chart = [f"{sender}: {kind}" for _, sender, kind, message in cluster.world.log if not isinstance(message, ignored)]
    assert chart[:11] == [
        "client: Open",
        "leader: Assign",
        "leader: Attach",
        "target: Assigned",
        "drafter: Attached",
        "leader: Opened",
        "leader: Verify",
        "target: Verdict",
        "leader: Advance",
        "leader: Verify",
        "leader: Block",
    ]
    assert chart[-4:] == ["leader: Block", "leader: Release", "leader: Detach", "leader: End"]


@settings(max_examples=60, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
@given(
    data=st.data(),
    sampling=st.sampled_from(SAMPLINGS),
    agreement=st.sampled_from([0.5, 0.9, 1.0]),
)
def test_output_does_not_depend_on_what_becomes_of_proposals(data, sampling, agreement):
    """Proposals lost, duplicated, delayed past others (so stale and reordered), or replaced by nonsense."""
    cluster = Cluster(leader=LeaderConfig(credit=16))
    cluster.target()
    for number in (1, 2):
        cluster.drafter(f"drafter{number}", agreement, number=number)

    fate = st.sampled_from(["pass", "pass", "lose", "twice", "late", "very late", "wrong base", "wrong tokens"])

    def intercept(sender: str, channel: int, message: object) -> list[tuple[float, object]]:
        if not isinstance(message, (Propose, Capacity)):
            return [(0.0, message)]
        match data.draw(fate):
            case "lose":
                return []
            case "twice":
                return [(0.0, message), (0.004, message)]
            case "late":
                return [(0.02, message)]
            case "very late":
                return [(0.3, message)]
            case "wrong base":
                return [(0.0, _replace(message, base=b"\xaa" * 16))]
            case "wrong tokens":
                return [(0.0, _replace(message, tokens=tuple((t + 1) % 512 for t in message.tokens)))]
        return [(0.0, message)]

    for link in cluster.world.links:
        if link.ends[0][0].startswith("drafter"):
            link.intercept = intercept
    request = contract(max_tokens=30, **sampling)
    session = cluster.open(request)
    cluster.finish(session)
    cluster.check(session, request)


def _replace(message: Propose, **changes: object) -> Propose:
    return dataclasses.replace(message, **changes)


@pytest.mark.parametrize("followers", [0, 1])
@pytest.mark.parametrize("second", ["weights=1", "weights=2"])
def test_failover_without_a_profile_needs_the_same_profile_text(
    second: str, followers: int, monkeypatch: pytest.MonkeyPatch
):
    """Clause L-5: the same name may stand for other weights."""
    cluster, module = Cluster(), sys.modules[Cluster.__module__]
    cluster.leader_node()
    offer = module.offer
    for name, text in (("one", "weights=1"), ("two", second)):
        unclaimed = dataclasses.replace(offer(Role.VERIFIER, f"tm-1:{module.TARGET}"), profile=None, profile_text=text)
        monkeypatch.setattr(module, "offer", lambda *_, made=unclaimed, **__: made)
        cluster.target(name, leads=False)
        cluster.world.connect("leader", name, 0.001)
    session = cluster.open(contract(max_tokens=60), leader="leader", followers=followers)
    cluster.finish(until=lambda: len(cluster.streams[session]) > 20)
    cluster.world.crash("one")
    cluster.finish(session)
    assert isinstance(cluster.ends[session], Failed) == (second != "weights=1")
