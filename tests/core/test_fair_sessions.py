"""Limits on one leader's share of a verifier or drafter, and on one client's share of a leader's prefix index."""

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto.effects import LOCAL_FAR, LinkDown, LinkUp, Received, Refuse, Send
from dsdproto.policy import shared_prefixes
from dsdproto.policy._response_history import MAX_OWNERS, ResponseHistory
from dsdproto.policy.admission import IDLE_TIMEOUT_S
from dsdproto.policy.shared_prefixes import RETENTION_S, SharedPrefixes
from dsdproto.registry import STATE_BLOCK, DetachReason, ErrorCode, Feature, Role
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.verifier._prefix_cache import entries as cache
from dsdproto.wire.messages import Assign, Attach, Detach, Fetch
from tests.support.simulated_cluster import contract, hello, offer

HOG, HOG_AGAIN, OTHER = 1, 2, 3
"""Link ids. The first two share an identity."""
NAMES = {HOG: "hog", HOG_AGAIN: "hog", OTHER: "other", 4: "fourth", LOCAL_FAR: "own"}  # "own" is the in-process leader.


class Worker:
    """A role machine whose model never finishes a job."""

    def __init__(self, machine, **link):
        self.machine, self.channel, self.detached, self.now = machine, 0, [], 0.0
        for number, name in NAMES.items():
            peer = hello(name, [Role.LEADER], [])
            machine.handle(LinkUp(number, peer, frozenset({Feature.PROGRESS}), False, **link), 0.0)

    def send_many(self, link, message, times):
        """Send the message on ``times`` new channels, and return how many were accepted."""
        effects = []
        for _ in range(times):
            self.channel += 2
            effects += self.machine.handle(Received(link, self.channel, message), self.now)
        self.detached += [each for each in effects if isinstance(each, Send) and isinstance(each.message, Detach)]
        refusals = [each.error.code for each in effects if isinstance(each, Refuse)]
        assert set(refusals) <= {ErrorCode.OVERLOADED}
        return times - len(refusals)

    def sessions_by_leader(self):
        return Counter(NAMES[link] for link, _ in self.machine.sessions)


def verifier(**limits):
    return Worker(Verifier(VerifierConfig(offer(Role.VERIFIER, "target"), **limits)))


def drafter(**limits):
    return Worker(Drafter(DrafterConfig(offer(Role.DRAFTER, "draft"), **limits)))


def attach(tokens=5):
    request = contract((1,) * tokens, max_tokens=1)
    return Attach(session=bytes(16), contract=request, committed=(), credit=0, window=1, width=1)


ASSIGN = Assign(session=bytes(16), contract=contract(), committed=())


@pytest.mark.parametrize(
    ("limits", "session_seconds", "share", "total"),
    [
        ({"max_waiting": 256}, 0, 302, 320),
        ({"max_waiting": 0}, 0, 61, 64),
        ({"max_waiting": 256, "positions": 1100}, 0, 249, 264),
        ({"max_waiting": 256, "positions": 1100}, 120, 46, 48),
    ],
    ids=["sessions", "no queue", "KV cache", "waiting time"],
)
def test_one_leader_cannot_take_all_verifier_slots(limits, session_seconds, share, total):
    worker, local_only = verifier(**limits), verifier(**limits)
    # Set the measured duration of a session, from which the queue estimates waiting times.
    worker.machine.queue.turnover.took = local_only.machine.queue.turnover.took = session_seconds
    assert [worker.send_many(link, ASSIGN, total) for link in (HOG, HOG_AGAIN)] == [share, 0]
    assert worker.send_many(OTHER, ASSIGN, 1) == 1
    assert local_only.send_many(LOCAL_FAR, ASSIGN, total + 1) == total
    for link in NAMES:
        worker.machine.handle(LinkDown(link, "gone"), 0.0)
    assert not worker.machine.peers


def test_evicted_idle_sessions_count_against_their_leader():
    worker = verifier(max_sessions=8, max_waiting=26)
    for _ in range(8):
        worker.send_many(HOG, ASSIGN, 8)
        worker.now += IDLE_TIMEOUT_S
        worker.machine.queue.settle(worker.now, [])
    assert worker.machine.queue.displaced and worker.sessions_by_leader() == {"hog": 32}
    assert worker.send_many(OTHER, ASSIGN, 1) == 1


def test_followed_sessions_have_a_share_but_yield_to_served_ones():
    worker = verifier(max_waiting=0)
    assert worker.send_many(HOG, replace(ASSIGN, follow=1), 64) == 61
    assert worker.send_many(HOG, ASSIGN, 1) == 1


def test_a_verifier_leaves_a_state_transfer_for_others():
    worker = Worker(verifier().machine, state=True)
    fetch = Fetch(names=bytes(32), until=0)
    assert [worker.send_many(link, fetch, 9) for link in (HOG, HOG_AGAIN, OTHER)] == [7, 0, 1]


@pytest.mark.parametrize("limits", [{"max_sessions": 12}, {"positions": 12 * 101}], ids=["sessions", "KV cache"])
def test_full_drafter_evicts_from_the_largest_leader(limits):
    worker = drafter(**limits)
    assert [worker.send_many(link, attach(100), 6) for link in (HOG, HOG_AGAIN, HOG)] == [6, 6, 0]
    assert worker.send_many(OTHER, attach(100), 12) == 4 and worker.sessions_by_leader() == {"hog": 8, "other": 4}
    latest = [Send(HOG_AGAIN, channel, Detach(reason=int(DetachReason.OVERLOADED))) for channel in (24, 22, 20, 18)]
    assert worker.detached == latest
    assert worker.send_many(HOG, attach(100), 1) == 0


def test_a_drafter_displaces_neither_its_own_sessions_nor_many_small_ones_for_a_large_one():
    for link, tokens in ((LOCAL_FAR, 100), (HOG, 1000)):
        worker = drafter(positions=12 * 101)
        worker.send_many(link, attach(100), 12)
        assert worker.send_many(OTHER, attach(tokens), 1) == 0 and not worker.detached


@settings(max_examples=40, deadline=None)
@given(st.lists(st.tuples(st.sampled_from(list(NAMES)), st.sampled_from([5, 50, 300])), max_size=40))
def test_a_drafter_displaces_only_for_a_session_that_then_fits(arrivals):
    worker = drafter(max_sessions=6, positions=700)
    for link, tokens in arrivals:
        before = worker.sessions_by_leader()
        taken, sessions = worker.send_many(link, attach(tokens), 1), worker.machine.sessions.values()
        assert taken or worker.sessions_by_leader() == before
        assert (
            before.keys() <= worker.sessions_by_leader().keys()
            and worker.sessions_by_leader()[NAMES[link]] == before[NAMES[link]] + taken
        )
        assert len(sessions) <= 6 and sum(each.size for each in sessions) <= 700


def test_response_history_is_shared_fairly_between_leaders():
    history = ResponseHistory()
    for leader in (b"hog", b"other"):
        for number in range(MAX_OWNERS):
            history.keep((leader, bytes([number])), (1,), None, 0.0)
    assert Counter(leader for leader, _ in history.shelves) == {b"hog": 61, b"other": 3}


@pytest.mark.parametrize(("length", "positions"), [(64, None), (3000, 20_000)], ids=["prefixes", "positions"])
def test_a_leader_evicts_its_own_cached_prefixes(length, positions):
    prefixes = cache.PrefixCache()
    for channel in range(8):
        prefixes.keep((OTHER, channel), b"d", (1,) * 1000, 0.0, leader=b"other")
    for channel in range(2 * cache.MAX_PREFIXES):
        prefixes.keep((HOG, channel), b"e", (2,) * length, 1.0, leader=b"hog")
        assert all(link == HOG for link, _ in prefixes.shrink(positions, 1.0))
    assert len(prefixes.kept) == (cache.MAX_PREFIXES if positions is None else 8 + 4)


def test_a_client_evicts_its_own_blocks_from_the_prefix_index(monkeypatch):
    monkeypatch.setattr(shared_prefixes, "MAX_BLOCKS", 8)
    index, text = SharedPrefixes(), (1,) * (4 * STATE_BLOCK)
    index.note(b"node", b"quiet", text, 0.0, b"other")
    for salt in range(10):
        index.note(b"node", bytes([salt]), text, 1.0, b"hog")
    assert index.held(b"quiet", text, 2.0) == index.held(bytes([9]), text, 2.0) == {b"node": len(text)}
    index.note(b"node", b"late", text, RETENTION_S, b"hog")
    assert index.held(bytes([9]), text, RETENTION_S) and list(index._by_client) == [b"hog"], "expired blocks go first"
    assert len(index._holders) == len(index._clients) == 8
