"""A leader measures the cost of a drafter on the target's machine, and pauses it if it does not help (L-19)."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import Any

from dsdplab.simulator.world import SimNode
from dsdpmodels.tm1 import tm1_target
from dsdproto.registry import Role
from dsdproto.roles.work import VerifyDone, VerifyWork
from dsdproto.wire.messages import Advance, Propose
from reference_nodes.runtime.executors import VerifyExecutor
from reference_nodes.status import paces
from tests.nodes.altered_targets import add_contended_target, seconds_per_token
from tests.support.simulated_cluster import FORWARD_S, Cluster, contract


def test_harmful_drafter_is_paused() -> None:
    cluster = Cluster()
    add_contended_target(cluster, 2.0)
    baseline = seconds_per_token(cluster, 100)
    cluster.drafter("drafter", 0.2)
    assert seconds_per_token(cluster, 300) < 1.15 * baseline
    (report,) = paces(cluster.world.nodes["target"].machine.roles[Role.LEADER])
    assert report["resting"] and 0.97 < report["speedup"] <= 1.0  # Drafting is paused, and cost under 3%.
    # In the next session, the drafter starts without credit and proposes nothing.
    before = len(cluster.world.log)
    seconds_per_token(cluster, 30)
    assert not [message for *_, message in cluster.world.log[before:] if isinstance(message, Propose)]


def test_useful_drafter_resumes_after_one_pause() -> None:
    cluster = Cluster()
    add_contended_target(cluster, 1.3)
    cluster.drafter("drafter", 0.9)
    assert seconds_per_token(cluster, 600) < 0.6 * FORWARD_S
    credits = [message.credit for *_, message in cluster.world.log if isinstance(message, Advance)]
    assert [credit for credit in credits if credit is not None] == [0, 48]


def test_prompt_tail_is_excluded_from_decode_speed() -> None:
    """The first pass includes the end of the prefill. Counting it would inflate the speedup of short responses."""
    cluster = Cluster()
    leader, executor = cluster.target(), VerifyExecutor(tm1_target("v=512,s=7"))
    assert leader is not None

    def seconds(work: VerifyWork) -> float:
        return FORWARD_S * (30 if work.score and work.score[0].prefix == contract().prompt else 1)

    def run(work: VerifyWork) -> VerifyDone:
        return replace(executor.run(work), seconds=seconds(work))

    cluster.world.nodes["target"].run[Role.VERIFIER] = run, seconds
    for _ in range(3):
        seconds_per_token(cluster, 8, drafters=0)
    # The leader's estimate of the time per token without drafts.
    (baseline,) = [link.pace.alone for link in leader.links.values() if link.pace is not None]
    assert baseline is not None and baseline.value < 1.1 * FORWARD_S


def test_new_drafter_is_tried_during_backoff() -> None:
    cluster = Cluster()
    add_contended_target(cluster, 2.0)
    cluster.drafter("bad", 0.2)
    seconds_per_token(cluster, 300)
    cluster.drafter("good", 1.0, number=2)
    assert seconds_per_token(cluster, 60) < 0.8 * FORWARD_S


def test_cached_response_does_not_skew_the_estimate() -> None:
    """A repeated prompt is served quickly from the cache, but the next prompt still needs its drafters."""
    cluster = Cluster()
    cluster.target()
    node, executor = cluster.world.nodes["target"], VerifyExecutor(tm1_target("v=512,s=7"))
    cached = False

    def seconds(work: VerifyWork) -> float:
        return FORWARD_S / (5 if cached else 1)

    def run(work: VerifyWork) -> VerifyDone:
        done = executor.run(work)
        return replace(done, seconds=seconds(work), rows=0 if cached else done.rows)

    node.run[Role.VERIFIER] = run, seconds
    cluster.drafter("drafter", 0.9)
    before = seconds_per_token(cluster, 300)
    cached = True
    assert seconds_per_token(cluster, 300, drafters=0) < before
    cached = False
    assert seconds_per_token(cluster, 300) < 1.1 * before


def test_a_long_prompt_keeps_no_round_waiting_for_long() -> None:
    """A large target: each row of a forward takes 25 ms, so that sixty-four positions of a prompt take 1.6 s."""
    cluster = Cluster()
    leader = cluster.target()
    assert leader is not None
    row, node, world = 0.025, cluster.world.nodes["target"], cluster.world
    compute = world.compute

    def scoring_s(work: VerifyWork) -> float:
        return FORWARD_S + row * sum(1 + len(item.tokens) for item in work.score) if work.score else 0.0

    def prefill_s(work: VerifyWork) -> float:
        return FORWARD_S + row * work.prefill.budget if work.prefill else 0.0

    def timed_compute(node: SimNode, job: Any, done: VerifyDone, took: float) -> None:
        """A real target reports the time of the scoring pass, excluding the prefill before it."""
        compute(node, job, replace(done, seconds=took - prefill_times.pop()), took)

    prefill_times: list[float] = []
    run, _ = node.run[Role.VERIFIER]
    node.run[Role.VERIFIER] = (
        run,
        lambda work: prefill_times.append(prefill_s(work)) or scoring_s(work) + prefill_times[-1],
    )
    world.compute = timed_compute  # type: ignore[method-assign]
    first, chat, long = contract(max_tokens=8), contract(seed=2, max_tokens=200), contract((5,) * 1500, max_tokens=8)
    cluster.finish(cluster.open(first))
    waiting = cluster.open(chat)
    cluster.finish(until=lambda: len(cluster.streams[waiting]) > 5)
    late, arrivals = cluster.open(long), []
    while waiting not in cluster.ends:
        count = len(cluster.streams[waiting])
        cluster.finish(until=lambda count=count: len(cluster.streams[waiting]) > count or waiting in cluster.ends)
        arrivals.append(cluster.world.now)
    assert max(after - before for before, after in pairwise(arrivals)) < 0.3 + 2 * (FORWARD_S + row)
    cluster.finish(late)
    cluster.check(waiting, chat)
    cluster.check(late, long)
    (report,) = paces(leader)
    assert report["speedup"] is None or report["speedup"] <= 1.0, "a cached prompt must not inflate the speedup"
