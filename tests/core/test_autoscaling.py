"""A leader's estimate of the verifiers and drafters that its load needs, and that this number is sufficient."""

from __future__ import annotations

from dataclasses import replace
from math import ceil
from typing import Any

import pytest

from dsdproto._scheduler.autoscaling import CapacityModel, Load
from dsdproto._scheduler.forward_time import ForwardTime
from dsdproto._scheduler.tuning import MAX_ROUND_SLOWDOWN, MIN_VERIFIERS, PREFILL_WINDOW_S, SESSIONS_PER_DRAFTER
from dsdproto.registry import Role
from dsdproto.roles.leader._autoscaling import drafters_needed, verifiers_needed
from dsdproto.roles.verifier import Verifier
from tests.support.simulated_cluster import Cluster, contract

FORWARD_S, ROW_S = 0.54, 0.06
"""Seconds per forward pass and per row, long enough that a minute has few rounds. A round of 3.5 sessions takes
MAX_ROUND_SLOWDOWN times as long as a round of one."""
LONG_REQUEST = contract((3,), max_tokens=4000)


class Fleet(Cluster):
    """A leader without a model, and identical verifiers."""

    def __init__(self, verifiers: int, row: float = ROW_S, **config: Any) -> None:
        super().__init__()
        self.row = row
        self.world.observe = None
        self.leader = self.leader_node()
        for number in range(verifiers):
            self.verifier(f"v{number}", **config)

    def verifier(self, name: str, **config: Any) -> None:
        self.target(name, leads=False, **config)
        run, _ = self.world.nodes[name].run[Role.VERIFIER]

        def duration(work: Any) -> float:
            rows = sum(1 + len(item.tokens) for item in work.score)
            return FORWARD_S + self.row * rows if rows else 0.0

        self.world.nodes[name].run[Role.VERIFIER] = lambda work: replace(run(work), seconds=duration(work)), duration
        self.world.connect("leader", name, 0.001)

    def open_sessions(self, sessions: int, drafters: int = 0) -> list[bytes]:
        """Open sessions one after another, as real users would."""
        opened = []
        for _ in range(sessions):
            opened.append(self.open(LONG_REQUEST, leader="leader", drafters=drafters))
            self.wait(1.0)
        return opened

    def wait(self, seconds: float) -> None:
        until = self.world.now + seconds
        self.world.at(until, lambda: None)
        self.finish(until=lambda: self.world.now >= until)

    @property
    def needed(self) -> float:
        return verifiers_needed(self.leader, self.world.now)


def forward_times(forward: float = FORWARD_S, row: float = ROW_S) -> list[ForwardTime]:
    times = ForwardTime()
    for rows in (1, 2, 3, 4, 6, 8, 16, 64) * 40:
        times.observe(rows, forward + row * rows)
    return [times]


@pytest.mark.parametrize("verifiers", [1, 3, 6])
def test_demand_is_independent_of_verifier_count(verifiers: int) -> None:
    fleet = Fleet(verifiers)
    fleet.open_sessions(12)
    fleet.wait(3.0)
    prompts_forgotten = fleet.world.now + 10 * PREFILL_WINDOW_S
    assert verifiers_needed(fleet.leader, prompts_forgotten) == pytest.approx(12 / 3.5, rel=0.01)


def test_estimate_is_the_fewest_verifiers_that_meet_the_latency_goal() -> None:
    def slowdown(verifiers: int) -> float:
        # The longest time between two verdicts, relative to that of a single session.
        fleet = Fleet(verifiers)
        fleet.open_sessions(12)
        fleet.wait(5.0)
        return max(session.pace for session in fleet.leader.sessions.values()) / (FORWARD_S + ROW_S)

    needed = ceil(CapacityModel().verifiers(Load(12, 60), 0.0, forward_times()))
    assert slowdown(needed) <= MAX_ROUND_SLOWDOWN < slowdown(needed - 1)


def test_a_leader_without_load_asks_for_one_verifier_and_no_drafter() -> None:
    for fleet in (Fleet(0), Fleet(3)):
        assert (fleet.needed, drafters_needed(fleet.leader)) == (MIN_VERIFIERS, 0)


def test_estimates_outlive_verifiers() -> None:
    fleet = Fleet(1)
    fleet.open_sessions(7)
    before = fleet.needed
    fleet.world.crash("v0")
    assert fleet.needed == before > 2


@pytest.mark.parametrize("limits", [{"max_sessions": 2}, {"positions": 250}], ids=["places", "cache"])
def test_queued_and_admitted_sessions_count_as_load(limits: dict[str, int]) -> None:
    fleet = Fleet(1, max_waiting=16, max_wait=1e6, **limits)
    for _ in range(6):
        fleet.open(contract(tuple(range(30)), max_tokens=30), leader="leader", drafters=0)
    fleet.wait(6.0)
    fleet.leader.planners.clear()  # Let only memory capacity decide.
    assert sum(session.rounds > 0 for session in fleet.leader.sessions.values()) == 2
    assert 2.5 < fleet.needed <= 3
    for name in ("v1", "v2"):
        fleet.verifier(name, max_waiting=16, max_wait=1e6, **limits)
    fleet.wait(6.0)
    fleet.leader.planners.clear()
    assert all(session.rounds for session in fleet.leader.sessions.values()) and 2.5 < fleet.needed <= 3


def test_drafts_count_as_rows_and_drafter_demand_is_opt_in() -> None:
    plain, drafted = Fleet(2), Fleet(2)
    drafted.drafter("one", 0.8, leader="leader")
    plain.open_sessions(4)
    drafted.open_sessions(4, drafters=8)
    assert drafted.needed > 1.3 * plain.needed
    assert (drafters_needed(plain.leader), drafters_needed(drafted.leader)) == (0, 0.5)


def test_the_needs_of_two_leaders_add_up() -> None:
    whole, one, other = CapacityModel(), CapacityModel(), CapacityModel()
    for model, positions in ((whole, 90), (one, 30), (other, 60)):
        model.record_prefill(positions, 0.0)  # Record a prefill.
    parts = one.verifiers(Load(4, 40), 1.0, forward_times()) + other.verifiers(Load(8, 80), 1.0, forward_times())
    assert parts == pytest.approx(whole.verifiers(Load(12, 120), 1.0, forward_times()))


def test_prefill_load_decays_and_is_capped_per_session() -> None:
    model = CapacityModel()
    model.record_prefill(100, 0.0)
    quiet = CapacityModel().verifiers(Load(7, 70), 0.0, forward_times())
    assert quiet == pytest.approx(2, rel=0.01) and model.verifiers(Load(7, 70), 0.0, forward_times()) > quiet + 0.5
    assert model.verifiers(Load(7, 70), 10 * PREFILL_WINDOW_S, forward_times()) == pytest.approx(quiet, abs=0.001)
    model.record_prefill(10_000, 0.0)
    assert model.verifiers(Load(1, 10), 0.0, forward_times()) == 1


def test_batch_width_decides_when_rows_are_free() -> None:
    assert CapacityModel().verifiers(Load(32, 320, rows=6.0), 0.0, forward_times(row=0.0)) == 3


def test_warmup_pass_does_not_skew_the_cost_fit() -> None:
    times = ForwardTime()
    for rows, more in ((1, 20.0), *[(1, 0.0)] * 20, (2, 0.0), (4, 0.0)):
        times.observe(rows, FORWARD_S + ROW_S * rows + more)
    assert CapacityModel().verifiers(Load(7, 70), 0.0, [times]) == pytest.approx(2, rel=0.01)


@pytest.mark.usual("0.2")
@pytest.mark.parametrize("row", [0.02, 0.2])
def test_the_cost_of_a_row_is_learned_and_survives_a_steady_load(row: float) -> None:
    fleet = Fleet(1, row)
    for count in (1, 1, 8):
        for _ in range(count):
            fleet.open(LONG_REQUEST, leader="leader", drafters=0)
        fleet.wait(10.0)
    fleet.wait(200.0)
    per_verifier = (MAX_ROUND_SLOWDOWN * (FORWARD_S + row) - FORWARD_S) / row
    assert fleet.needed == pytest.approx(10 / per_verifier, rel=0.1)


@pytest.mark.parametrize("followers", [0, 1])
def test_surplus_verifier_migrates_sessions_to_busy_ones(followers: int) -> None:
    """One session saturates a verifier, so a low-priority follower there would never catch up."""
    fleet = Fleet(2)
    request = contract(tuple(range(100)), max_tokens=80)
    sessions = [fleet.open(request, leader="leader", drafters=0, followers=followers) for _ in range(4)]
    fleet.wait(8.0)
    node = fleet.world.nodes["v1"]
    leaving = node.machine.roles[Role.VERIFIER]
    assert isinstance(leaving, Verifier) and leaving.served == 2
    node.perform(node.machine.leave(60.0, node.now))
    fleet.wait(8.0)
    assert (leaving.served, fleet.leader.changeovers, fleet.ends) == (0, 2, {})
    fleet.finish(*sessions)
    for session in sessions:
        fleet.check(session, request)


def test_equal_drafters_share_sessions() -> None:
    fleet = Fleet(1)
    drafters = [
        fleet.drafter(name, 0.8, leader="leader", max_sessions=2 * SESSIONS_PER_DRAFTER) for name in ("a", "b", "c")
    ]
    for _ in range(3 * SESSIONS_PER_DRAFTER):
        fleet.open(LONG_REQUEST, leader="leader")
    fleet.wait(0.1)
    assert drafters_needed(fleet.leader) == len(drafters)
    assert all(session.drafters for session in fleet.leader.sessions.values())
    fleet.world.crash("c")
    fleet.wait(0.1)
    assert all(session.drafters for session in fleet.leader.sessions.values())
