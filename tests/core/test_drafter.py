"""The drafter state machine, message by message: its jobs, proposals and retained drafts."""

from __future__ import annotations

from typing import Any

import pytest

from dsdproto.effects import Compute, Computed, LinkUp, Received, Refuse, Send, SetTimer, TimerFired
from dsdproto.prefix import short_digest
from dsdproto.registry import ErrorCode, Role
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.roles.work import Child, DraftDone, DraftWork
from dsdproto.session import chain_of
from dsdproto.wire.messages import Advance, Attach, Attached, Propose
from tests.support.simulated_cluster import contract, hello, offer

LIKELY, LESS_LIKELY = 2, 20  # draft scores: lower is likelier
CONTRACT = contract((1, 2, 3), max_tokens=50)


class DrafterHarness:
    """One drafter with one session. ``finish_job`` supplies the model's results."""

    def __init__(self, *, credit: int, width: int = 2, window: int = 1, expansions: int = 2) -> None:
        self.drafter = Drafter(DrafterConfig(offer(Role.DRAFTER, "model"), expansions=expansions, width=width))
        self.drafter.handle(LinkUp(1, hello("leader", [Role.LEADER], []), frozenset({1, 3, 5}), False), 0.0)
        self.now = 0.0
        self.alarms: list[float] = []
        self.job: Any = None
        self.work: DraftWork | None = None
        attach = Attach(session=bytes(16), contract=CONTRACT, committed=(), credit=credit, window=window, width=width)
        assert Attached(model="model") in self.receive(attach)

    def receive(self, message: Any) -> list[Any]:
        """Messages and errors that the drafter answers with."""
        return self._take(self.drafter.handle(Received(1, 1, message), self.now))

    def finish_job(self, *children: tuple[Child, ...]) -> list[Any]:
        """Complete the job with these children for each expanded node."""
        assert self.work is not None, "the drafter has no pending job"
        assert len(children) == len(self.work.expand[0].nodes)
        job, self.work = self.job, None
        return self._take(self.drafter.handle(Computed(job, DraftDone((children,), 0.001)), self.now))

    def expanding(self) -> list[tuple[int, ...]]:
        """Paths below the verified prefix of the nodes that are being expanded."""
        if self.work is None:
            return []
        item = self.work.expand[0]
        paths = []
        for node in item.nodes:
            path: tuple[int, ...] = ()
            while node:
                path = (item.tokens[node - 1], *path)
                node = item.parents[node - 1]
            paths.append(path)
        return paths

    def _take(self, effects: list[Any]) -> list[Any]:
        self.now += 0.001
        sent = []
        for effect in effects:
            match effect:
                case Compute(job, work):
                    self.job, self.work = job, work
                case Send(_, _, message):
                    sent.append(message)
                case Refuse(_, _, error):
                    sent.append(error)
                case SetTimer(_, at):
                    self.alarms.append(at)
        return sent

    def fire(self) -> list[Any]:
        """Fire the timer."""
        return self._take(self.drafter.handle(TimerFired((1, 1)), self.now))


def test_proposals_carry_their_base_digest_and_position():
    harness = DrafterHarness(credit=8)
    assert harness.expanding() == [()]
    (first,) = harness.finish_job((Child(10, LIKELY), Child(11, LESS_LIKELY)))
    chain = chain_of(CONTRACT)
    assert (first.position, first.base) == (3, chain.short)
    assert (first.tokens, first.parents, first.scores) == ((10, 11), b"\x00\x00", bytes([LIKELY, LESS_LIKELY]))
    assert harness.expanding() == [(10,), (11,)]
    below_ten, below_eleven = harness.finish_job((Child(12, LIKELY),), (Child(13, LIKELY),))
    assert (below_ten.position, below_ten.tokens) == (4, (12,))
    assert below_ten.base == short_digest(chain_of(CONTRACT, (10,)).digest)
    assert below_eleven.base == short_digest(chain_of(CONTRACT, (11,)).digest)


def test_subtree_below_new_prefix_is_kept_and_expanded():
    harness = DrafterHarness(credit=8)
    harness.finish_job((Child(10, LIKELY), Child(11, LESS_LIKELY)))
    harness.finish_job((Child(12, LIKELY),), (Child(13, LIKELY),))
    harness.receive(Advance(position=4, ref=2, tokens=()))  # node 2 is token 11
    session = harness.drafter.sessions[(1, 1)]
    assert [node.token for node in session.tree.nodes] == [13]
    assert session.tokens == (1, 2, 3, 11)


def test_deferred_drafts_are_proposed_when_they_fit():
    """Two nodes are expanded at once, and the first one's children use up the credit."""
    harness = DrafterHarness(credit=4)
    harness.finish_job((Child(10, LIKELY), Child(11, LESS_LIKELY)))
    (proposal,) = harness.finish_job((Child(12, LIKELY), Child(14, LIKELY)), (Child(13, LIKELY),))
    assert proposal.tokens == (12, 14)
    assert harness.expanding() == []  # credit is used up
    sent = harness.receive(Advance(position=4, ref=2, tokens=()))
    assert [message.tokens for message in sent] == [(13,)]


def test_a_result_for_a_prefix_that_was_left_changes_nothing():
    """The stream diverged from the job's prefix while the job was running."""
    harness = DrafterHarness(credit=8)
    harness.receive(Advance(position=4, ref=0, tokens=(99,)))
    assert harness.finish_job((Child(10, LIKELY),)) == []
    assert harness.expanding() == [()]
    (proposal,) = harness.finish_job((Child(20, LIKELY),))
    assert (proposal.position, proposal.tokens) == (4, (20,))


def test_only_the_top_candidate_is_proposed_when_unlikely():
    harness = DrafterHarness(credit=8)
    (proposal,) = harness.finish_job((Child(10, 200), Child(11, 210)))
    assert proposal.tokens == (10,)


def test_nothing_is_proposed_beyond_a_stop_token_or_the_end():
    request = contract((1, 2, 3), max_tokens=2, stop=(10,))
    harness = DrafterHarness.__new__(DrafterHarness)
    harness.drafter = Drafter(DrafterConfig(offer(Role.DRAFTER, "model")))
    harness.drafter.handle(LinkUp(1, hello("leader", [Role.LEADER], []), frozenset({1, 3, 5}), False), 0.0)
    harness.now, harness.job, harness.work = 0.0, None, None
    harness.receive(Attach(session=bytes(16), contract=request, committed=(), credit=9, window=1, width=2))
    harness.finish_job((Child(10, LIKELY), Child(11, LESS_LIKELY)))
    assert harness.expanding() == [(11,)]
    harness.finish_job((Child(12, LIKELY),))
    assert harness.expanding() == []


@pytest.mark.parametrize(
    ("advance", "why"),
    [
        (Advance(position=4, ref=7, tokens=()), "not a node of this channel"),
        (Advance(position=9, ref=0, tokens=(5,)), "grew by 1 tokens"),
        (Advance(position=4, ref=0, tokens=(100_000,)), "vocabulary"),
    ],
)
def test_an_advance_that_does_not_fit_ends_the_session_alone(advance, why):
    harness = DrafterHarness(credit=8)
    (error,) = harness.receive(advance)
    assert error.code is ErrorCode.ADVANCE_INVALID and error.clause == "D-7" and why in error.text
    assert not harness.drafter.sessions


def test_credit_zero_pauses():
    harness = DrafterHarness(credit=0)
    assert harness.expanding() == []
    harness.receive(Advance(position=3, ref=0, tokens=(), credit=4))
    assert harness.expanding() == [()]
    assert isinstance(harness.finish_job((Child(10, LIKELY),))[0], Propose)


def test_pending_drafts_respect_lowered_credit():
    harness = DrafterHarness(credit=8, width=1, window=4, expansions=1)
    harness.finish_job((Child(10, LIKELY),))
    harness.now = 1.0
    harness.receive(Advance(position=4, ref=0, tokens=(10,)))
    harness.finish_job((Child(11, LIKELY),))
    harness.now = 2.0
    harness.receive(Advance(position=5, ref=0, tokens=(20,)))
    harness.finish_job((Child(12, LIKELY),))
    for token in (30, 31):
        assert harness.finish_job((Child(token, LIKELY),)) == []
    for credit, tokens in ((0, []), (1, [(30,)]), (1, []), (8, [(31,)])):
        harness.now += 2.0
        assert [each.tokens for each in harness.receive(Advance(position=5, ref=0, tokens=(), credit=credit))] == tokens


def test_pending_drafts_set_one_timer_and_rearm_if_early():
    harness = DrafterHarness(credit=8, width=1, window=4, expansions=1)
    (proposal,) = harness.finish_job((Child(10, LIKELY),))
    assert proposal.tokens == (10,)
    harness.now = 1.0
    harness.receive(Advance(position=4, ref=0, tokens=(10,)))
    harness.finish_job((Child(11, LIKELY),))
    harness.now = 2.0  # a round takes one second, and the draft was wrong
    harness.receive(Advance(position=5, ref=0, tokens=(20,)))
    harness.finish_job((Child(12, LIKELY),))
    for token in (30, 31):
        assert harness.finish_job((Child(token, LIKELY),)) == []
    assert harness.alarms == [2.9]
    harness.now = 2.5
    assert harness.fire() == [] and harness.alarms == [2.9, 2.75]  # an overdue job may take much longer
    harness.now = 2.8
    (proposal,) = harness.fire()
    assert proposal.tokens == (30, 31)
