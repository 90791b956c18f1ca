"""The voter state machine: promises, votes, failure detection and resuming clients (SPEC.md, section 16)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from dsdproto.commit.records import Accepted, Committed, Forgotten, Founded, Promised
from dsdproto.effects import LOCAL_FAR, CancelTimer, LinkDown, LinkUp, Persist, Refuse, Send, SetTimer, Tell, TimerFired
from dsdproto.errors import LocalError
from dsdproto.registry import DismissReason, ErrorCode, Finish
from dsdproto.roles.leader.session import TakeOver
from dsdproto.roles.voter import Voter, VoterConfig
from dsdproto.wire.groups import join_group
from dsdproto.wire.messages import (
    Block,
    Close,
    Dismiss,
    End,
    Enlisted,
    Error,
    Opened,
    Resume,
    Vote,
)
from tests.support.commit_cases import (
    ADA,
    CID,
    CONTRACT,
    EVE,
    GROUP,
    HELLOS,
    PROMPT_LENGTH,
    SESSION,
    VoterHarness,
    commit,
    digest,
    enlist,
    prepare,
    refusal,
)

RESIGNED = Dismiss(reason=int(DismissReason.RESIGNED))
ENDED = Dismiss(reason=int(DismissReason.SESSION_ENDED))


def enlisted_voter(view: int = 0, name: str = "bob", tokens: tuple[int, ...] = ()) -> VoterHarness:
    """A voter that follows the leader of a view, on channel 1, with one block if there are tokens."""
    harness = VoterHarness(name)
    assert isinstance(harness.deliver((ADA, 2, CID)[view % 3], 1, enlist(view))[-1], Enlisted)
    if tokens:
        assert isinstance(harness.deliver((ADA, 2, CID)[view % 3], 1, prepare(view, 1, (), tokens))[-1], Vote)
    return harness


def resume(tokens: tuple[int, ...] = (), **more: Any) -> Resume:
    return Resume(**{"session": SESSION, "position": PROMPT_LENGTH + len(tokens), "digest": digest(tokens)} | more)


# ---------------------------------------------------------------- promises


def test_q10_founding_and_promise_are_stored_before_enlisted_is_sent():
    harness = VoterHarness()
    effects = harness.get(ADA, 1, enlist(0, max_drafters=3))  # Deliver it, but leave the writes pending.
    assert not [effect for effect in effects if isinstance(effect, (Send, Refuse))]
    (sent,) = harness.sync()
    assert isinstance(sent, Send) and isinstance(sent.message, Enlisted) and (sent.link, sent.channel) == (ADA, 1)
    founded, promised = harness.disk
    assert founded == Founded(session=SESSION, contract=CONTRACT, group=join_group(GROUP))
    assert isinstance(promised, Promised) and (promised.view, promised.model, promised.max_drafters) == (0, "m", 3)


def test_q11_enlist_must_go_from_the_views_leader_to_a_member():
    assert refusal(VoterHarness().deliver(CID, 1, enlist(0))) == (ErrorCode.LEDGER_MISMATCH, "Q-11")
    assert refusal(VoterHarness().deliver(EVE, 1, enlist(0))) == (ErrorCode.LEDGER_MISMATCH, "Q-11")
    assert refusal(VoterHarness().deliver(ADA, 1, enlist(2))) == (ErrorCode.LEDGER_MISMATCH, "Q-11")
    assert refusal(VoterHarness("eve").deliver(ADA, 1, enlist(0))) == (ErrorCode.LEDGER_MISMATCH, "Q-11")
    assert not VoterHarness().voter.seats  # It has no sessions.


def test_q1_invalid_group_is_rejected():
    for group in (join_group(GROUP[:2]), join_group((GROUP[0], GROUP[0], GROUP[1])), b"x" * 33):
        assert refusal(VoterHarness().deliver(ADA, 1, enlist(0, group=group))) == (ErrorCode.LEDGER_MISMATCH, "Q-1")


def test_q12_contract_and_group_are_immutable():
    other = replace(CONTRACT, max_tokens=41)
    changes = {"contract": other}, {"group": join_group((GROUP[0], GROUP[2], GROUP[1]))}
    for more in changes:
        assert refusal(enlisted_voter().deliver(ADA, 3, enlist(0, **more))) == (ErrorCode.LEDGER_MISMATCH, "Q-12")


def test_q13_an_older_view_is_stale_and_the_promised_one_reconnects():
    harness = enlisted_voter(2)
    assert refusal(harness.deliver(ADA, 1, enlist(0))) == (ErrorCode.VIEW_STALE, "Q-13")
    harness.do(LinkDown(CID, "lost"))
    harness.do(LinkUp(CID, HELLOS["cid"], frozenset(), True))
    assert isinstance(harness.deliver(CID, 1, enlist(2))[-1], Enlisted)


def test_q14_a_leader_that_is_connected_is_not_deposed():
    harness = enlisted_voter(0)
    assert refusal(harness.deliver(CID, 1, enlist(2))) == (ErrorCode.LEADER_ALIVE, "Q-14")
    assert isinstance(harness.deliver(ADA, 1, prepare(0, 1, (), (5,)))[-1], Vote), "the voter keeps voting"
    harness.deliver(ADA, 1, RESIGNED)
    assert isinstance(harness.deliver(CID, 3, enlist(2))[-1], Enlisted)


def test_q15_local_leader_cannot_reuse_a_view():
    """The leader on the voter's own node sends over the in-process link, LOCAL_FAR."""
    harness = VoterHarness()
    assert isinstance(harness.deliver(LOCAL_FAR, 1, enlist(1))[-1], Enlisted), "the ledger is new"
    harness.deliver(LOCAL_FAR, 1, RESIGNED)
    assert refusal(harness.deliver(LOCAL_FAR, 3, enlist(1))) == (ErrorCode.VIEW_STALE, "Q-15")
    assert isinstance(harness.deliver(LOCAL_FAR, 5, enlist(4))[-1], Enlisted)


def test_q15_holds_after_a_restart_too():
    harness = VoterHarness()
    harness.deliver(LOCAL_FAR, 1, enlist(1))
    restarted = Voter(VoterConfig(), HELLOS["bob"].node_id)
    restarted.restore(harness.disk)
    assert refusal(VoterHarness(voter=restarted).deliver(LOCAL_FAR, 1, enlist(1))) == (ErrorCode.VIEW_STALE, "Q-15")


def test_q16_a_second_channel_of_the_view_ends_the_first():
    harness = enlisted_voter(0)
    refused, answer = harness.deliver(ADA, 3, enlist(0))
    assert (refused.code, refused.clause) == (ErrorCode.SESSION_EXISTS, "Q-16") and isinstance(answer, Enlisted)
    code, _ = refusal(harness.deliver(ADA, 1, prepare(0, 1, (), (5,))))
    assert code is ErrorCode.MESSAGE_UNEXPECTED
    assert isinstance(harness.deliver(ADA, 3, prepare(0, 1, (), (5,)))[-1], Vote)


def test_q17_report_includes_pending_writes_and_follows_them():
    harness = enlisted_voter(0)
    harness.get(ADA, 1, prepare(0, 1, (), (5, 6)))
    harness.do(LinkDown(ADA, "lost"))
    harness.get(CID, 1, enlist(2))
    last = harness.sync()[-1]
    assert isinstance(last, Send) and last.message.tokens == (5, 6) and last.message.height == 1
    assert [type(record) for record in harness.disk[-2:]] == [Accepted, Promised]


def test_q17_commit_position_inside_the_prompt_is_rejected():
    assert refusal(VoterHarness().deliver(ADA, 1, enlist(0, committed=PROMPT_LENGTH - 1))) == (
        ErrorCode.LEDGER_MISMATCH,
        "Q-17",
    )


# ---------------------------------------------------------------- votes


def test_q20_a_block_is_stored_before_the_vote_and_votes_are_cumulative():
    harness = enlisted_voter(0)
    assert all(isinstance(effect, Persist) for effect in harness.get(ADA, 1, prepare(0, 1, (), (5,))))
    assert all(isinstance(effect, Persist) for effect in harness.get(ADA, 1, prepare(0, 2, (5,), (6,))))
    votes = [effect.message for effect in harness.sync()]
    assert votes == [Vote(view=0, height=h, digest=digest(s)) for h, s in ((1, (5,)), (2, (5, 6)))]


def test_q20_the_vote_for_a_duplicate_waits_for_the_first_to_be_stored():
    harness = enlisted_voter(0)
    harness.get(ADA, 1, prepare(0, 1, (), (5,)))
    effects = harness.get(ADA, 1, prepare(0, 1, (), (5,)))
    assert [type(effect) for effect in effects] == [Persist]
    assert [type(effect.message) for effect in harness.sync()] == [Vote, Vote]


@pytest.mark.parametrize(
    ("message", "clause"),
    [
        (prepare(1, 1, (), (5,)), "Q-21"),
        (prepare(0, 1, (9,), (5,)), "Q-22"),
        (prepare(0, 1, (), (5,), digest=bytes(32)), "Q-25"),
        (commit(0, 7, ()), "Q-39"),
        (commit(3, 1, ()), "Q-21"),
    ],
)
def test_a_leader_that_contradicts_the_ledger_loses_its_channel_and_the_voter_suspects(message, clause):
    harness = enlisted_voter(0)
    effects = harness.get(ADA, 1, message)
    (refused,) = [effect for effect in effects if isinstance(effect, Refuse)]
    assert (refused.error.code, refused.error.clause) == (ErrorCode.LEDGER_MISMATCH, clause)
    assert SetTimer(("suspect", SESSION), 0.3) in effects
    assert harness.voter.seats[SESSION].leader is None


def test_unexpected_messages_are_rejected_with_a_reason():
    harness = enlisted_voter(0)
    assert refusal(harness.deliver(ADA, 1, Vote(view=0, height=1, digest=bytes(32))))[0] is ErrorCode.MESSAGE_UNEXPECTED
    assert refusal(VoterHarness().deliver(ADA, 1, prepare(0, 1, (), (5,))))[0] is ErrorCode.MESSAGE_UNEXPECTED


def test_q39_the_end_is_stored_once_it_is_committed():
    harness = enlisted_voter(0)
    harness.deliver(ADA, 1, prepare(0, 1, (), (5,), finish=int(Finish.STOP_TOKEN)))
    harness.deliver(ADA, 1, commit(0, 1, (5,)))
    assert harness.disk[-1] == Committed(session=SESSION, height=1, position=PROMPT_LENGTH + 1)
    effects = harness.get(ADA, 1, ENDED)
    assert not [effect for effect in effects if isinstance(effect, SetTimer)], "failure detection has stopped"


def test_q39_commit_and_dismiss_may_come_while_the_block_is_being_stored():
    harness = enlisted_voter(0)
    harness.get(ADA, 1, prepare(0, 1, (), (5,), finish=int(Finish.STOP_TOKEN)))
    harness.get(ADA, 1, commit(0, 1, (5,)))
    harness.get(ADA, 1, ENDED)
    harness.sync()
    restarted = Voter(VoterConfig(), HELLOS["bob"].node_id)
    restarted.restore(harness.disk)
    assert restarted.seats[SESSION].ledger.finished


# ---------------------------------------------------------------- failure detection


@pytest.mark.parametrize(("name", "turn"), [("bob", 1), ("cid", 2)])
@pytest.mark.parametrize("lost", ["link", "resigned", "error"])
def test_q40_q41_a_voter_suspects_and_waits_for_its_turn(name, turn, lost):
    harness = enlisted_voter(0, name, (5,))
    harness.now = 10.0
    match lost:
        case "link":
            effects = harness.do(LinkDown(ADA, "lost"))
        case "resigned":
            effects = harness.get(ADA, 1, RESIGNED)
        case _:
            effects = harness.get(ADA, 1, Error(code=int(ErrorCode.COMPUTE_FAILED), clause="Q-44", text="too slow"))
    (timer,) = [effect for effect in effects if isinstance(effect, SetTimer)]
    assert timer.key == ("suspect", SESSION) and timer.at == pytest.approx(10.0 + 0.3 * turn)


def test_q41_local_leader_takes_over_with_known_state():
    harness = enlisted_voter(0, "cid")
    harness.deliver(ADA, 1, prepare(0, 1, (), (5, 6)))
    harness.deliver(ADA, 1, commit(0, 1, (5, 6)))
    harness.deliver(ADA, 1, prepare(0, 2, (5, 6), (7,), finish=int(Finish.LENGTH)))
    harness.deliver(ADA, 1, RESIGNED)
    (takeover,) = [effect.event for effect in harness.do(TimerFired(("suspect", SESSION))) if isinstance(effect, Tell)]
    assert isinstance(takeover, TakeOver)
    assert (takeover.view, takeover.committed, takeover.finished) == (2, (5, 6), True)
    assert (takeover.session, takeover.contract, takeover.group, takeover.answers.model) == (
        SESSION,
        CONTRACT,
        GROUP,
        "m",
    )
    assert (takeover.chain.tokens, takeover.chain.digest) == ((*CONTRACT.prompt, 5, 6), commit(0, 1, (5, 6)).digest)
    assert harness.voter.seats[SESSION].ledger.chain.last == 7, "the voter's own log is not cut"


def test_q42_each_try_waits_longer_and_asks_for_a_later_view():
    harness = enlisted_voter(0)
    harness.deliver(ADA, 1, RESIGNED)
    waits, views = [], []
    for _ in range(7):
        effects = harness.do(TimerFired(("suspect", SESSION)))
        waits += [effect.at for effect in effects if isinstance(effect, SetTimer)]
        views += [effect.event.view for effect in effects if isinstance(effect, Tell)]
    assert waits == pytest.approx([0.6, 1.2, 2.4, 4.8, 5.0, 5.0, 5.0])
    assert views == [1, 4, 7, 10, 13, 16, 19]
    assert isinstance(harness.deliver(CID, 1, enlist(20))[-1], Enlisted)
    assert harness.voter.seats[SESSION].tries == 7, "a promise alone does not reset the backoff"
    harness.deliver(CID, 1, prepare(20, 1, (), (5,)))
    assert (harness.voter.seats[SESSION].tries, harness.voter.seats[SESSION].tried) == (0, 0)


def test_q40_a_promise_ends_the_suspicion():
    harness = enlisted_voter(0)
    harness.deliver(ADA, 1, RESIGNED)
    assert CancelTimer(("suspect", SESSION)) in harness.get(CID, 1, enlist(2))
    assert harness.do(TimerFired(("suspect", SESSION))) == [], "a late firing is harmless"


def test_q40_after_a_restart_a_voter_suspects():
    harness = enlisted_voter(0, tokens=(5,))
    restarted = Voter(VoterConfig(), HELLOS["bob"].node_id)
    restarted.restore(harness.disk)
    assert SetTimer(("suspect", SESSION), 100.3) in restarted.wake(100.0)


def test_q40_unstarted_session_is_forgotten_on_dismiss():
    harness = enlisted_voter(0)
    harness.deliver(ADA, 1, ENDED)
    assert harness.disk[-1] == Forgotten(session=SESSION) and not harness.voter.seats
    assert refusal(harness.deliver(ADA, 3, enlist(0))) == (ErrorCode.SESSION_UNKNOWN, "Q-63")


# ---------------------------------------------------------------- clients


def test_q50_client_gets_past_and_future_commits():
    harness = enlisted_voter(0)
    harness.deliver(ADA, 1, prepare(0, 1, (), (5, 6, 7)))
    harness.deliver(ADA, 1, prepare(0, 2, (5, 6, 7), (8,), finish=int(Finish.STOP_TOKEN)))
    harness.deliver(ADA, 1, commit(0, 1, (5, 6, 7)))
    opened, block = harness.deliver(EVE, 1, resume((5,)))
    assert isinstance(opened, Opened)
    assert (opened.position, opened.group, opened.view) == (PROMPT_LENGTH + 1, join_group(GROUP), 0)
    assert block == Block(position=PROMPT_LENGTH + 1, tokens=(6, 7))
    later, end = harness.deliver(ADA, 1, commit(0, 2, (5, 6, 7, 8)))
    assert later == Block(position=PROMPT_LENGTH + 3, tokens=(8,))
    assert end == End(finish=int(Finish.STOP_TOKEN), position=PROMPT_LENGTH + 4, digest=digest((5, 6, 7, 8)))


def test_q50_an_unknown_session():
    assert refusal(VoterHarness().deliver(EVE, 1, resume())) == (ErrorCode.SESSION_UNKNOWN, "Q-50")


def test_q51_a_voter_that_is_behind_waits():
    harness = enlisted_voter(0, tokens=(5, 6))
    assert harness.deliver(EVE, 1, resume((5, 6))) == [], "accepted tokens are not committed yet"
    (opened,) = harness.deliver(ADA, 1, commit(0, 1, (5, 6)))
    assert isinstance(opened, Opened) and opened.position == PROMPT_LENGTH + 2


def test_q52_unknown_prefix_is_rejected():
    harness = enlisted_voter(0, tokens=(5, 6))
    harness.deliver(ADA, 1, commit(0, 1, (5, 6)))
    for message in (resume((7,)), resume(position=PROMPT_LENGTH - 1), resume((5,), digest=bytes(32))):
        assert refusal(harness.deliver(EVE, 1, message)) == (ErrorCode.PREFIX_UNKNOWN, "Q-52")


def test_q52_mismatch_is_detected_after_catch_up():
    harness = enlisted_voter(0, tokens=(5, 6))
    assert harness.deliver(EVE, 1, resume((5, 7))) == []
    assert refusal(harness.deliver(ADA, 1, commit(0, 1, (5, 6)))) == (ErrorCode.PREFIX_UNKNOWN, "Q-52")


def test_q54_close_ends_the_channel_and_not_the_session():
    harness = enlisted_voter(0, tokens=(5, 6))
    harness.deliver(ADA, 1, commit(0, 1, (5, 6)))
    harness.deliver(EVE, 1, resume((5,)))
    (end,) = harness.deliver(EVE, 1, Close())
    assert end == End(finish=int(Finish.CLOSED), position=PROMPT_LENGTH + 2, digest=digest((5, 6)))
    assert not harness.voter.readers.at and SESSION in harness.voter.seats


def test_q54_profile_change_disconnects_readers():
    harness = enlisted_voter(0, tokens=(5,))
    harness.deliver(EVE, 1, resume())
    harness.deliver(ADA, 1, RESIGNED)
    answers = harness.deliver(CID, 1, enlist(2, profile=b"\x02" * 32))
    assert refusal(answers)[0] is ErrorCode.VIEW_STALE
    assert not harness.voter.readers.at


# ---------------------------------------------------------------- retention


def test_q61_restart_restores_the_stored_state():
    harness = enlisted_voter(0)
    harness.deliver(ADA, 1, prepare(0, 1, (), (5, 6)))
    harness.deliver(ADA, 1, commit(0, 1, (5, 6)))
    harness.deliver(ADA, 1, prepare(0, 2, (5, 6), (7,)))
    harness.deliver(ADA, 1, RESIGNED)
    harness.deliver(CID, 1, enlist(2))
    restarted = Voter(VoterConfig(), HELLOS["bob"].node_id)
    restarted.restore(harness.disk)
    state = restarted.seats[SESSION]
    assert (state.ledger.promised, state.ledger.view, state.ledger.height) == (2, 0, 2)
    assert state.ledger.chain.tokens_from(PROMPT_LENGTH) == (5, 6, 7)
    assert state.ledger.committed == PROMPT_LENGTH + 2, "the commit position comes from the last block"
    assert state.leader is None and state.number == 1


def test_q61_invalid_records_are_a_local_error():
    voter = Voter(VoterConfig(), HELLOS["bob"].node_id)
    with pytest.raises(LocalError, match="of unknown session"):
        voter.restore([Committed(session=SESSION, height=1, position=9)])
    voter.restore([Forgotten(session=SESSION)])
    assert SESSION in voter.forgotten


def test_q63_expired_session_keeps_only_its_id():
    harness = VoterHarness(config=VoterConfig(retention=8.0))
    harness.deliver(ADA, 1, enlist(0))
    harness.now = 100.0
    (timer,) = harness.do(TimerFired(("forget", SESSION)))
    assert timer == SetTimer(("forget", SESSION), 101.0), "it has a leader"
    harness.deliver(ADA, 1, RESIGNED)
    effects = harness.do(TimerFired(("forget", SESSION)))
    assert Persist(Forgotten(session=SESSION), ()) in effects and CancelTimer(("suspect", SESSION)) in effects
    assert refusal(harness.deliver(CID, 1, enlist(2))) == (ErrorCode.SESSION_UNKNOWN, "Q-63")
    assert refusal(harness.deliver(EVE, 1, resume())) == (ErrorCode.SESSION_UNKNOWN, "Q-50")


def test_q63_session_limit():
    harness = VoterHarness(config=VoterConfig(max_sessions=1))
    harness.deliver(ADA, 1, enlist(0))
    assert refusal(harness.deliver(ADA, 3, enlist(0, session=b"\x08" * 16))) == (ErrorCode.OVERLOADED, "Q-63")


def test_q63_capacity_is_reserved_for_other_leaders():
    harness = VoterHarness(config=VoterConfig(max_sessions=17))
    replies = [harness.deliver(ADA, number, enlist(0, session=bytes([number]) * 16)) for number in range(20, 37)]
    assert len(harness.voter.seats) == 16 and refusal(replies[-1]) == (ErrorCode.OVERLOADED, "Q-63")
    assert isinstance(harness.deliver(CID, 1, enlist(2))[-1], Enlisted)


def test_q63_ended_sessions_are_evicted_oldest_first():
    harness = VoterHarness(config=VoterConfig(max_sessions=2))
    for number in (1, 2):
        harness.now = float(number)
        session = bytes([number]) * 16
        harness.deliver(ADA, number, enlist(0, session=session))
        harness.deliver(ADA, number, prepare(0, 1, (), (5,), finish=int(Finish.STOP_TOKEN)))
        harness.deliver(ADA, number, commit(0, 1, (5,)))
    assert refusal(harness.deliver(ADA, 3, enlist(0))) == (ErrorCode.OVERLOADED, "Q-63"), (
        "their leader has not released the sessions"
    )
    for number in (1, 2):
        harness.deliver(ADA, number, ENDED)
    assert isinstance(harness.deliver(ADA, 3, enlist(0))[-1], Enlisted)
    assert list(harness.voter.seats) == [b"\x02" * 16, SESSION] and list(harness.voter.forgotten) == [b"\x01" * 16]
    assert Forgotten(session=b"\x01" * 16) in harness.disk
    assert isinstance(harness.deliver(ADA, 4, enlist(0, session=b"\x04" * 16))[-1], Enlisted)
    assert refusal(harness.deliver(ADA, 5, enlist(0, session=b"\x05" * 16))) == (ErrorCode.OVERLOADED, "Q-63"), (
        "both sessions are still active"
    )


def test_q63_expired_session_ids_are_evicted_oldest_first():
    harness = VoterHarness(config=VoterConfig(max_forgotten=2))
    for number in range(3):
        session = bytes([number]) * 16
        harness.deliver(ADA, 2 * number + 1, enlist(0, session=session))
        harness.deliver(ADA, 2 * number + 1, ENDED)
    assert list(harness.voter.forgotten) == [b"\x01" * 16, b"\x02" * 16]


def test_q42_voter_timeouts_always_differ():
    """With equal maximum timeouts, two candidates would fence each other on every attempt."""
    waits = []
    for name in ("bob", "cid"):
        harness = enlisted_voter(0, name, (5,))
        harness.deliver(ADA, 1, RESIGNED)
        harness.voter.seats[SESSION].tries = 40
        harness.now = 0.0
        timers = [e for e in harness.do(TimerFired(("suspect", SESSION))) if isinstance(e, SetTimer)]
        waits.append(timers[0].at)
    assert waits == pytest.approx([5.0, 10.0])
