"""Micro-batching: concurrent forward passes through a target split across simulated machines (SPEC.md, LY-11)."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from dsdplab.simulator._split_model import rows_in
from dsdproto.policy._micro_batching import abreast
from dsdproto.registry import Role
from dsdproto.roles.head import Head
from dsdproto.roles.work import LayersWork, VerifyWork
from tests.support.simulated_cluster import Cluster, contract

STAGE_LAYERS = {2: [(4, 16)], 3: [(4, 9), (9, 16)]}
"""The stages' layer ranges, by number of machines. The head has layers 0 to 3."""
FORWARD_S, ROW_S = 0.004, 0.002
"""Seconds that a machine takes for a forward, and for each of its rows."""
CACHE_DOMAIN = b"our texts".ljust(32)
FEW_SLOTS = 300
"""A number of KV cache slots that fits only some of a test's sessions."""


def step(work: Any) -> float:
    """Return the simulated seconds that one machine takes for a job."""
    return FORWARD_S + ROW_S * rows_in(work) if isinstance(work, VerifyWork | LayersWork) else 0.0


class Pipeline:
    """A cluster with a split target that records the number of forward passes in flight."""

    def __init__(self, machines: int, forwards: int = 4, **options: Any) -> None:
        self.testbed = Cluster()
        self.head: Head = self.testbed.head(forwards=forwards, step=step, **options)
        for number, layers in enumerate(STAGE_LAYERS[machines]):
            self.testbed.stage(f"stage{number}", *layers, step=step)
        self.world = self.testbed.world
        self.world.run(lambda: self.head.group.ready)
        run, took = self.world.nodes["target"].run[Role.VERIFIER]

        def checked(work: Any) -> Any:
            if isinstance(work, VerifyWork):
                *others, _ = self.head.running.values()
                changed = {
                    *work.release,
                    *[key for pair in work.adopt for key in pair],
                    *[new for _, new, _ in work.share],
                }
                busy = {session.key for job in others for session in (*job.sessions, job.prefill) if session}
                assert not changed & busy, "sessions changed during their forward pass"
            return run(work)

        self.world.nodes["target"].run[Role.VERIFIER] = checked, took

    @property
    def in_flight(self) -> int:
        return sum([bool(job.sessions) for job in self.head.running.values()])

    def until(self, condition: Callable[[], bool]) -> None:
        assert self.world.run(condition), "the condition was never reached"


@pytest.mark.usual("0-2")
@pytest.mark.parametrize("machines", STAGE_LAYERS)
@pytest.mark.parametrize("drafters", [0, 2])
def test_output_matches_the_unsplit_target(machines: int, drafters: int) -> None:
    """Chains and trees, greedy and sampled. Two sessions share a prefix, and one reuses a finished session's cache."""
    pipeline = Pipeline(machines, keeps=True, shares=True)  # with prefix caching
    testbed = pipeline.testbed
    for number in range(drafters):
        testbed.drafter(f"drafter{number}", 0.7, number=number + 1)
    shared = tuple(range(100))
    requests = [
        contract((*shared, number), max_tokens=30, temperature=0.4 * number, seed=number) for number in range(3)
    ]
    requests += [contract((number,), max_tokens=40 + number) for number in range(4)]
    sessions = [testbed.open(each, domain=CACHE_DOMAIN) for each in requests]
    pipeline.until(lambda: pipeline.in_flight == machines)
    testbed.finish(*sessions)
    requests.append(contract((*shared, 0, 7), max_tokens=20))
    sessions.append(testbed.open(requests[-1], domain=CACHE_DOMAIN))
    testbed.finish(sessions[-1])
    for session, each in zip(sessions, requests):
        testbed.check(session, each)
    assert pipeline.head.memory.reused > 2 * 64


def test_admission_does_not_wait_for_the_last_pass() -> None:
    pipeline = Pipeline(2, max_sessions=3, max_waiting=1)
    testbed = pipeline.testbed
    long, short = ([contract((number,), max_tokens=count) for number in range(2)] for count in (90, 10))
    sessions = [testbed.open(each) for each in (*long, *short)]
    testbed.finish(*sessions[2:])
    assert not testbed.ends.keys() & set(sessions[:2]) and pipeline.in_flight == 2


@pytest.mark.usual("1-2-1.1")
@pytest.mark.parametrize(("drafters", "sessions", "gain"), [(0, 8, 1.2), (1, 2, 1.1), (1, 4, 1.2)])
def test_micro_batching_is_faster(drafters: int, sessions: int, gain: float) -> None:
    took = []
    for forwards in (1, 4):
        pipeline = Pipeline(2, forwards)
        for number in range(drafters):
            pipeline.testbed.drafter(f"drafter{number}", 0.7)
        begin = pipeline.world.now
        opened = [pipeline.testbed.open(contract((number,), max_tokens=40)) for number in range(sessions)]
        pipeline.testbed.finish(*opened)
        took.append(pipeline.world.now - begin)
    assert took[0] > gain * took[1]


@pytest.mark.usual("0-stage0", "1-stage1", "2-stage1", "3-stage0", "5-stage0", "5-stage1")
@pytest.mark.parametrize("victim", ["stage0", "stage1"])
@pytest.mark.parametrize("after", range(10))
def test_a_machine_dies_with_two_forwards_under_way(after: int, victim: str) -> None:
    """A spare replaces it, and receives the rows that each pass is missing."""
    pipeline = Pipeline(3, keeps=True, shares=True)
    testbed, head = pipeline.testbed, pipeline.head
    testbed.stage("spare", 2, 16, step=step)
    shared = tuple(range(70))
    requests = [contract((*shared, number), max_tokens=12, temperature=0.3 * number) for number in range(4)]
    sessions = [testbed.open(each, domain=CACHE_DOMAIN) for each in requests]
    pipeline.until(lambda: head.counters.verdicts >= 6)
    events = pipeline.world.events
    pipeline.until(lambda: pipeline.world.events >= events + 3 * after and pipeline.in_flight >= 2)
    testbed.world.crash(victim)
    testbed.finish(*sessions)
    for session, each in zip(sessions, requests):
        testbed.check(session, each)
    assert head.group.losses == 1


@pytest.mark.usual("0", "1")
@pytest.mark.parametrize("seed", range(12))
def test_micro_batches_survive_random_faults(seed: int) -> None:
    """Combine an undersized cache, links that fail mid-pass, and stages that crash and restart."""
    rng = Random(seed)
    pipeline = Pipeline(3, slots=FEW_SLOTS, positions=FEW_SLOTS, max_nodes=8, max_waiting=9, keeps=True, shares=True)
    testbed, world = pipeline.testbed, pipeline.world
    testbed.leader_node()
    link = world.connect("leader", "target", testbed.delay)
    for number in range(2):
        testbed.drafter(f"drafter{number}", 0.7, leader=("leader", "target")[number], number=number + 1)
    shared = tuple(range(70))
    requests = []
    for number in range(6):
        begin = shared[: rng.choice((0, 70, 70))]
        requests.append(contract((*begin, number), max_tokens=rng.randrange(5, 25), temperature=0.5 * (number % 2)))
    sessions = [testbed.open(each, leader=rng.choice(("leader", "target")), domain=CACHE_DOMAIN) for each in requests]
    for _ in range(4):
        events = world.events + rng.randrange(40, 250)
        world.run(lambda: world.events >= events or len(testbed.ends) == len(sessions))  # noqa: B023
        if rng.random() < 0.5:
            old, link = link, world.connect("leader", "target", testbed.delay)
            world.cut(old)
        else:
            lost = rng.randrange(2)
            world.crash(f"stage{lost}")
            testbed.stage(f"stage{lost}", *STAGE_LAYERS[3][lost], step=step)
    testbed.finish(*sessions)
    for session, each in zip(sessions, requests):
        testbed.check(session, each)
    assert not pipeline.head.running or not pipeline.in_flight


def linear_costs(fixed: float, row: float) -> list[float]:
    return [fixed + row * rows for rows in range(65)]


@pytest.mark.parametrize(
    ("sessions", "rows", "machines", "latency", "expected"),
    [
        (1, 64, [linear_costs(1, 0.1)] * 2, 0.0, 1),
        (2, 2, [linear_costs(1, 0.02)] * 2, 0.0, 1),  # rows are nearly free
        (2, 16, [linear_costs(1, 0.1)] * 2, 0.0, 2),
        (8, 64, [linear_costs(1, 0.1)] * 3, 0.0, 3),
        (2, 64, [linear_costs(1, 0.1)] * 3, 0.0, 2),
        (8, 64, [linear_costs(4, 0.1), linear_costs(0.1, 0.01)], 0.0, 1),  # one machine does nearly all the work
        (8, 64, [linear_costs(1, 0.1)] * 2, 60.0, 1),  # network latency dominates
    ],
)
def test_micro_batch_count(
    sessions: int, rows: int, machines: list[list[float]], latency: float, expected: int
) -> None:
    assert abreast(sessions, rows, machines, latency) == expected
