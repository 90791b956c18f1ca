"""Batch delay: a verifier waits for the next requests of recently served sessions when that saves time."""

from __future__ import annotations

import pytest

from dsdplab.simulator.world import ALL_FEATURES
from dsdproto.effects import Compute, Computed, Effect, LinkUp, Received, Send, SetTimer, TimerFired
from dsdproto.policy._batch_delay import LATE_FACTOR, plan_wait
from dsdproto.registry import Role
from dsdproto.roles.verifier import BEGIN, Verifier, VerifierConfig
from dsdproto.roles.work import VerifyDone, Walked
from dsdproto.session import chain_of
from dsdproto.wire.messages import Assign, Verdict, Verify
from tests.core.follower_cluster import FollowerCluster, prompt
from tests.support.simulated_cluster import contract, hello, offer


@pytest.mark.parametrize(
    ("turnarounds_s", "num_waiting", "forward_s", "wait", "count"),
    [
        ((), 3, 0.02, 0.0, 0),
        ((0.001,) * 6, 0, 0.02, 0.001, 6),
        ((0.001,) * 6, 6, 0.02, 0.001, 6),  # two half batches merge
        ((0.001, 0.012), 0, 0.02, 0.001, 1),  # waiting costs the first more than missing the batch costs the second
        ((0.001, 0.004), 0, 0.02, 0.004, 2),
        ((0.001, 0.004), 7, 0.02, 0.001, 1),  # too many would wait for the second
        ((0.04,), 0, 0.02, 0.0, 0),  # it arrives after the next forward pass anyway
        ((0.001,), 0, 0.0, 0.0, 0),  # forwards take no time
    ],
)
def test_batch_delay_duration(
    turnarounds_s: tuple[float, ...], num_waiting: int, forward_s: float, wait: float, count: int
) -> None:
    assert plan_wait(turnarounds_s, num_waiting, forward_s) == (pytest.approx(LATE_FACTOR * wait), count)


def test_sessions_of_a_remote_leader_are_batched() -> None:
    """Without the delay they split into two alternating batches: twice as many passes, each half full."""
    testbed = FollowerCluster("one")
    requests = [contract(prompt(40 + i), max_tokens=200) for i in range(8)]
    sessions = [testbed.open(each, leader="leader", drafters=0) for each in requests]
    testbed.finish(*sessions)
    for session, each in zip(sessions, requests):
        testbed.check(session, each)
    counters = testbed.verifier("one").counters
    assert counters.verdicts / counters.forwards > 7


@pytest.mark.parametrize(("done_at", "queue_us"), [(1.5, 1_125_000), (7200.0, 2**32 - 1)])
def test_queue_time_includes_prefill_of_other_sessions(done_at, queue_us) -> None:
    """`queue_us` runs until the forward pass starts, so leaders can use it to detect prefill load."""
    verifier = Verifier(VerifierConfig(offer(Role.VERIFIER, "m")))
    verifier.handle(LinkUp(1, hello("leader", [Role.LEADER], []), ALL_FEATURES, False), 0.0)
    short, long = contract((7,)), contract(prompt(500))
    verifier.handle(Received(1, 1, Assign(session=bytes(16), contract=short, committed=())), 0.0)
    effects = verifier.handle(Received(1, 3, Assign(session=b"2" * 16, contract=long, committed=())), 0.0)
    (job,) = [effect for effect in effects if isinstance(effect, Compute)]
    verify = Verify(round=1, position=1, base=chain_of(short).short, tokens=())
    verifier.handle(Received(1, 1, verify), 0.25)
    effects = verifier.handle(Computed(job.job, VerifyDone((), 64, 0, 0.0)), 0.5)
    effects += verifier.handle(_fire_batch_timer(effects), 0.5)
    (job,) = [effect for effect in effects if isinstance(effect, Compute)]
    assert job.work.score and job.work.prefill
    effects = verifier.handle(Computed(job.job, VerifyDone((Walked(0, (5,), 0),), 128, 1, 0.125)), done_at)
    (verdict,) = [each.message for each in effects if isinstance(each, Send) and isinstance(each.message, Verdict)]
    assert (verdict.queue_us, verdict.compute_us) == (queue_us, 125_000)


def _fire_batch_timer(effects: list[Effect]) -> TimerFired:
    (timer,) = [effect for effect in effects if isinstance(effect, SetTimer) and effect.key == BEGIN]
    return TimerFired(timer.key)
