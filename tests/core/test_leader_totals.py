"""A leader's counters are consistent across finished and running sessions."""

from __future__ import annotations

from dsdproto.roles.leader import Leader
from tests.support.simulated_cluster import Cluster, contract


def check_totals(leader: Leader) -> None:
    """Check that every drafted token was accepted, was discarded, or is pending (in the trie or buffered for it).

    The per-drafter counters and the histogram of accepted tokens per round must also add up to the totals.
    """
    totals = leader.totals.plus(leader.sessions.values())
    pending = sum(len(session.trie) + session.trie.parked for session in leader.sessions.values())
    assert totals.drafted == totals.accepted + sum(totals.waste.values()) + pending
    assert sum(counts.drafted for counts in totals.drafters.values()) == totals.drafted
    assert sum(counts.accepted for counts in totals.drafters.values()) == totals.accepted
    assert sum(totals.lengths.values()) == totals.rounds
    assert sum(length * rounds for length, rounds in totals.lengths.items()) == totals.accepted


def test_totals_balance_at_every_step_and_never_fall() -> None:
    cluster = Cluster()
    leader = cluster.target()
    assert leader is not None
    cluster.drafter("one", 0.8, number=1)
    cluster.drafter("two", 0.5, number=2)
    before = (0, 0, 0)

    def step() -> bool:
        nonlocal before
        check_totals(leader)
        totals = leader.totals.plus(leader.sessions.values())
        now = (totals.tokens, totals.drafted, totals.rounds)
        assert all(new >= old for new, old in zip(now, before))
        before = now
        return len(cluster.ends) == 3

    for tokens in (15, 25, 35):
        cluster.open(contract(max_tokens=tokens))
    cluster.finish(until=step)
    totals = leader.totals
    assert totals.tokens == 15 + 25 + 35 and not leader.sessions
    assert {name.rstrip(b"\0") for name in totals.drafters} == {b"one", b"two"}
    assert totals.drafters[b"one".ljust(32, b"\0")].accepted > 0
