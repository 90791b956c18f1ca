"""Exhaustive state exploration (dsdplab/simulator/explore.py): its coverage, and that it finds injected bugs.

These cases take seconds. ``dsdp sim explore`` and ``make campaign`` explore the small configuration fully.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from dsdplab.simulator.explore import Exploration, explore
from dsdplab.simulator.explore_report import Bounds
from dsdplab.simulator.small_setting import END, Makers
from dsdplab.simulator.small_state import Freezer, name_of
from dsdproto.commit import ballot as ballot_module
from dsdproto.commit.ballot import Ballot
from dsdproto.effects import Effect, Persist, Send
from dsdproto.roles.voter import Seat, Voter
from dsdproto.wire.messages import Enlist, Enlisted, Vote

NO_FAULTS = Bounds(crashes=0, drops=0, timeouts=0)


def test_without_faults_every_order_of_events_leads_to_the_end():
    """Every terminal state has a complete stream."""
    report = explore(NO_FAULTS)
    assert report.finished and not report.violations
    assert report.ends and report.complete == report.ends
    assert report.states > 1000


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["crashes", "drops", "timeouts"])
def test_one_fault_of_a_kind(fault):
    report = explore(replace(NO_FAULTS, blocks=1, **{fault: 1}), max_states=12_000)
    assert not report.violations, report.violations[0].chart
    assert report.states >= 12_000 or report.finished


@pytest.mark.slow
def test_each_node_incarnation_generates_distinct_tokens():
    """Otherwise two leaders might agree by chance and hide a violation."""
    search = Exploration(replace(NO_FAULTS, crashes=1))
    search.run(max_states=12_000)
    streams = {prefix for prefix in search.seen if prefix}
    assert {prefix[0] for prefix in streams} == {1, 2, 4, 5}, "two nodes led, each before and after a restart"
    assert any(prefix[-1] == END for prefix in streams)


def test_node_copies_are_equal_and_independent():
    """Two nodes restored from one snapshot have the same state fingerprint, until one of them takes a step."""
    search = Exploration(NO_FAULTS)
    search.run(max_states=500)
    freezer: Freezer = search.freezer
    for blobs, names in zip(search.blobs, search.names):
        for blob, name in zip(blobs, names):
            one, other = freezer.load(blob), freezer.load(blob)
            assert name_of(one) == name_of(other) == name
            if one.pending:
                one.step(("sync",))
                assert name_of(one) != name_of(other) == name


def test_a_report_is_plain_data():
    report = explore(NO_FAULTS, max_states=300)
    values = report.as_json()
    assert values["violations"] == 0 and values["states"] == report.states and values["bounds"]["views"] == 2


# ---------------------------------------------------------------- injected bugs


class PromisesTwice(Voter):
    """Promises the same view to its own leader twice (violates Q-15)."""

    def _check_promise(self, seat: Seat, message: Enlist, group: tuple[bytes, ...], own: bool) -> None:
        super()._check_promise(seat, message, group, False)


class StaleViewVoter(Voter):
    """Ignores the view of an ENLIST (violates Q-13)."""

    def _check_promise(self, seat: Seat, message: Enlist, group: tuple[bytes, ...], own: bool) -> None:
        if message.view >= seat.ledger.promised:
            super()._check_promise(seat, message, group, own)


class RepliesFirst(Voter):
    """Replies before persisting (violates Q-10 or Q-20)."""

    early_reply_type: type = Vote

    def handle(self, event: Any, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for effect in super().handle(event, now):
            if isinstance(effect, Persist):
                early = [e for e in effect.then if isinstance(e, Send) and type(e.message) is self.early_reply_type]
                effects += early
                effect = Persist(effect.record, tuple(e for e in effect.then if e not in early))
            effects.append(effect)
        return effects


class VotesFirst(RepliesFirst):
    early_reply_type = Vote


class PromisesFirst(RepliesFirst):
    early_reply_type = Enlisted


def adopt_the_worst(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the leader adopt the worst log (violates Q-31)."""
    adopt = Ballot.adopt

    def worst(self: Ballot, chain: Any) -> int | None:
        reports = {member.node_id: member.report for member in self.enlisted}
        worst_report = min(reports.values(), key=lambda report: (report.view, report.height))
        for member in self.enlisted:
            member.report = worst_report
        try:
            return adopt(self, chain)
        finally:
            for member in self.members.values():
                member.report = reports.get(member.node_id, member.report)

    monkeypatch.setattr(Ballot, "adopt", worst)


def count_one_vote(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the leader commit after one vote (violates Q-34)."""
    monkeypatch.setattr(ballot_module, "reached_by_majority", lambda heights, n: max(heights))


InjectedBug = type[Voter] | Callable[[pytest.MonkeyPatch], None]
# (bug, search bounds that expose it, invariants that it may violate)
BUGS: list[tuple[InjectedBug, Bounds, set[str]]] = [
    (VotesFirst, NO_FAULTS, {"stored-first"}),
    (PromisesFirst, NO_FAULTS, {"stored-first"}),
    (count_one_vote, NO_FAULTS, {"durability"}),
    (StaleViewVoter, replace(NO_FAULTS, drops=1), {"promise"}),
    (adopt_the_worst, replace(NO_FAULTS, blocks=1, crashes=1), {"durability", "agreement", "honest"}),
    (PromisesTwice, replace(NO_FAULTS, blocks=1, crashes=1, opens=2), {"agreement", "durability", "honest"}),
]


@pytest.mark.usual("VotesFirst", "PromisesFirst", "count_one_vote", "StaleViewVoter")
@pytest.mark.parametrize(
    ("plant", "bounds", "checks"),
    [pytest.param(*bug, id=bug[0].__name__, marks=pytest.mark.slow if bug[0] is PromisesTwice else ()) for bug in BUGS],
)
def test_injected_bug_is_found_with_a_shortest_trace(plant, bounds, checks, monkeypatch):
    makers = Makers()
    if isinstance(plant, type):
        makers = Makers(voter=plant)
    else:
        plant(monkeypatch)
    report = explore(bounds, makers=makers)
    (violation,) = report.violations
    assert violation.check in checks, violation
    assert len(violation.steps) == report.depth
    assert "takes OPEN of a client" in violation.steps[0]
    assert len(violation.chart.splitlines()) >= report.depth


@pytest.mark.campaign
def test_two_blocks_two_views_and_one_fault_of_any_kind():
    report = explore(Bounds())
    assert report.finished and not report.violations, report.violations
