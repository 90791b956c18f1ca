"""The voter's ledger: accepted and rejected blocks, and immutability (clauses Q-20 to Q-25, Q-39, Q-60, Q-61)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto.commit.ledger import Ledger
from dsdproto.commit.records import Accepted, Committed, Founded, Promised
from dsdproto.errors import PeerError
from dsdproto.prefix import PrefixError
from dsdproto.registry import ErrorCode, Finish, Scope
from dsdproto.wire.groups import join_group
from dsdproto.wire.messages import Commit, Prepare
from tests.support.commit_cases import CONTRACT, GROUP, PROMPT_LENGTH, SESSION, commit, digest, enlist, ledger, prepare

Clause = str


def assert_rejected(call: Callable[[], Any], clause: Clause, ledger: Ledger) -> PeerError:
    """``call`` is refused with LEDGER_MISMATCH by this clause, and nothing has changed."""
    before = snapshot(ledger)
    with pytest.raises(PeerError) as caught:
        call()
    assert (caught.value.code, caught.value.clause) == (ErrorCode.LEDGER_MISMATCH, clause)
    assert caught.value.scope is Scope.SESSION
    assert snapshot(ledger) == before
    return caught.value


def snapshot(log: Ledger) -> tuple[Any, ...]:
    return (
        log.promised,
        log.view,
        log.height,
        log.finish,
        log.committed,
        log.committed_height,
        log.chain.tokens,
        log.chain.digest,
    )


def stream(log: Ledger) -> tuple[int, ...]:
    return log.chain.tokens_from(PROMPT_LENGTH)


# ---------------------------------------------------------------- blocks, one rule at a time


def test_an_empty_ledger_holds_the_prompt_and_nothing_else():
    log = ledger()
    assert log.empty and not log.finished
    assert log.committed == log.chain.position == PROMPT_LENGTH
    assert (log.view, log.height) == (0, 0)


def test_block_extends_the_log_and_returns_records():
    log = ledger()
    record = log.accept(prepare(0, 1, (), (5, 6)))
    assert record == Accepted(
        session=SESSION,
        view=0,
        height=1,
        position=PROMPT_LENGTH,
        tokens=(5, 6),
        digest=digest((5, 6)),
        committed=PROMPT_LENGTH,
    )
    assert stream(log) == (5, 6) and (log.view, log.height) == (0, 1)
    assert log.committed == PROMPT_LENGTH, "accepted tokens are not committed yet"


@pytest.mark.parametrize("view", [1, 3])
def test_q21_block_of_another_view_is_rejected(view):
    log = ledger(2)
    assert_rejected(lambda: log.accept(prepare(view, 1, (), (5,))), "Q-21", log)
    log.accept(prepare(2, 1, (), (5,)))
    assert_rejected(lambda: log.commit(commit(view, 1, (5,))), "Q-21", log)


def test_q22_the_base_must_be_in_the_log():
    log = ledger()
    log.accept(prepare(0, 1, (), (5, 6)))
    assert_rejected(lambda: log.accept(prepare(0, 2, (5, 6, 7), (8,))), "Q-22", log)  # beyond its end
    assert_rejected(lambda: log.accept(prepare(0, 2, (5, 7), (8,))), "Q-22", log)  # another prefix
    assert_rejected(lambda: log.accept(prepare(0, 2, (5, 7), (8,), position=PROMPT_LENGTH + 1)), "Q-22", log)


def test_q22_the_base_lies_behind_the_prompt():
    log = ledger()
    early = prepare(0, 1, (), (5,), position=PROMPT_LENGTH - 1, base=log.chain.digest_at(PROMPT_LENGTH - 1))
    assert_rejected(lambda: log.accept(early), "Q-22", log)


def test_q22_committed_tokens_never_change():
    log = ledger()
    log.accept(prepare(0, 1, (), (5, 6)))
    log.commit(commit(0, 1, (5, 6)))
    log.promise(enlist(1))
    assert_rejected(lambda: log.accept(prepare(1, 2, (), (5, 7))), "Q-22", log)
    assert_rejected(lambda: log.accept(prepare(1, 2, (5,), (7, 8))), "Q-22", log)
    assert_rejected(lambda: log.accept(prepare(1, 2, (), (5,))), "Q-22", log)  # would cut (6) off
    assert_rejected(lambda: log.accept(prepare(1, 2, (), ())), "Q-22", log)
    log.accept(prepare(1, 2, (), (5, 6, 7)))  # repeats the log and extends it
    assert stream(log) == (5, 6, 7)


def test_q22_a_committed_end_never_changes():
    log = ledger()
    log.accept(prepare(0, 1, (), (5, 6), finish=int(Finish.STOP_TOKEN)))
    log.commit(commit(0, 1, (5, 6)))
    assert log.finished
    log.promise(enlist(1))
    assert_rejected(lambda: log.accept(prepare(1, 2, (5, 6), (7,))), "Q-22", log)
    assert_rejected(lambda: log.accept(prepare(1, 2, (5, 6), ())), "Q-22", log)
    assert_rejected(lambda: log.accept(prepare(1, 2, (5, 6), (), finish=int(Finish.LENGTH))), "Q-22", log)
    again = log.accept(prepare(1, 2, (5, 6), (), finish=int(Finish.STOP_TOKEN)))
    assert again is not None and again.height == 2 and stream(log) == (5, 6), "a later leader finishes the session"


def test_q23_uncommitted_tail_is_truncated():
    log = ledger()
    log.accept(prepare(0, 1, (), (5, 6, 7)))
    log.promise(enlist(1))
    log.accept(prepare(1, 2, (5,), (8,)))
    assert stream(log) == (5, 8) and (log.view, log.height) == (1, 2)


def test_q23_an_uncommitted_end_is_cut_off_too():
    log = ledger()
    log.accept(prepare(0, 1, (), (5,), finish=int(Finish.CLOSED)))
    log.promise(enlist(1))
    log.accept(prepare(1, 2, (5,), (6,)))
    assert log.finish is None and stream(log) == (5, 6)
    log.accept(prepare(1, 3, (5, 6), (), finish=int(Finish.CLOSED)))
    assert log.finish == Finish.CLOSED and not log.finished
    log.commit(commit(1, 3, (5, 6)))
    assert log.finished, "the final block commits even though it adds no token"


def test_q23_a_duplicate_changes_nothing():
    log = ledger()
    first = prepare(0, 1, (), (5, 6))
    log.accept(first)
    log.accept(prepare(0, 2, (5, 6), (7,)))
    before = snapshot(log)
    assert log.accept(first) is None
    assert log.accept(prepare(0, 2, (), (5, 6, 7))) is None
    assert snapshot(log) == before


def test_q23_conflicting_blocks_are_rejected():
    log = ledger()
    log.accept(prepare(0, 1, (), (5, 6)))
    assert_rejected(lambda: log.accept(prepare(0, 1, (), (5, 7))), "Q-23", log)
    assert_rejected(lambda: log.accept(prepare(0, 1, (5, 6), (7,))), "Q-23", log)


def test_q25_digest_and_vocabulary():
    log = ledger()
    assert_rejected(lambda: log.accept(prepare(0, 1, (), (5,), digest=bytes(32))), "Q-25", log)
    assert_rejected(lambda: log.accept(prepare(0, 1, (), (CONTRACT.vocabulary_size,))), "Q-25", log)


def test_q39_commit_names_what_the_log_holds():
    log = ledger()
    log.accept(prepare(0, 1, (), (5, 6)))
    assert_rejected(lambda: log.commit(commit(0, 2, (5, 6))), "Q-39", log)  # a height that it does not hold
    assert_rejected(lambda: log.commit(commit(0, 1, (5, 7))), "Q-39", log)
    assert_rejected(lambda: log.commit(commit(0, 1, (5, 6, 7))), "Q-39", log)
    assert log.commit(commit(0, 1, (5, 6))) is True
    assert log.commit(commit(0, 1, (5, 6))) is False, "a duplicate COMMIT changes nothing"
    assert log.committed == PROMPT_LENGTH + 2


def test_q39_a_commit_of_the_new_view_needs_a_block_of_the_new_view():
    log = ledger()
    log.accept(prepare(0, 5, (), (5, 6)))
    log.promise(enlist(1))
    assert_rejected(lambda: log.commit(commit(1, 5, (5, 6))), "Q-39", log)


def test_q17_report_holds_what_the_leader_lacks():
    log = ledger()
    log.accept(prepare(0, 3, (), (5, 6, 7), finish=int(Finish.LENGTH)))
    log.commit(commit(0, 3, (5, 6, 7)))
    report = log.report(PROMPT_LENGTH + 1)
    assert (report.view, report.height, report.tokens) == (0, 3, (6, 7))
    assert (report.position, report.digest) == (PROMPT_LENGTH + 3, digest((5, 6, 7)))
    assert (report.committed, report.finish) == (PROMPT_LENGTH + 3, Finish.LENGTH)
    assert log.report(PROMPT_LENGTH + 3).tokens == log.report(PROMPT_LENGTH + 99).tokens == ()


# ---------------------------------------------------------------- against a naive model


@dataclass
class Naive:
    """A voter's log as plain lists, without digests. ``blocks[i]`` labels the last block that carried token i."""

    promised: int = 0
    tokens: list[int] = field(default_factory=list)
    label: tuple[int, int] = (0, 0)
    finish: int | None = None
    committed: int = 0
    committed_height: int = 0
    finished: bool = False

    def accept(self, message: Prepare, base: tuple[int, ...]) -> bool:
        """Return whether a PREPARE that extends ``base`` is accepted. A duplicate counts as accepted."""
        if message.view != self.promised or list(base) != self.tokens[: len(base)]:
            return False
        new = [*base, *message.tokens]
        if self.label[0] == self.promised and message.height <= self.label[1]:
            return self.tokens[: len(new)] == new
        if new[: self.committed] != self.tokens[: self.committed]:
            return False
        if self.finished and (new, message.finish) != (self.tokens, self.finish):
            return False
        self.tokens, self.label, self.finish = new, (message.view, message.height), message.finish
        return True

    def commit(self, message: Commit, of: tuple[int, ...]) -> bool:
        held = message.view == self.promised and self.label >= (message.view, message.height)
        if not held or list(of) != self.tokens[: len(of)]:
            return False
        if message.height > self.committed_height and len(of) >= self.committed:
            self.committed, self.committed_height = len(of), message.height
            self.finished |= self.finish is not None and message.height >= self.label[1]
        return True


TOKENS = st.lists(st.integers(0, 2), max_size=3).map(tuple)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("promise"), st.integers(1, 2)),
        st.tuples(
            st.just("prepare"),
            st.integers(0, 5),  # length of the log prefix used as the base
            st.one_of(st.none(), TOKENS),  # or another stream altogether
            TOKENS,
            st.integers(-2, 2),  # height, relative to the log's
            st.sampled_from([0, 0, 0, 0, 1, -1]),  # view, relative to the promised one
            st.sampled_from([None, None, None, 2, 6]),
        ),
        st.tuples(st.just("commit"), st.integers(0, 5), st.one_of(st.none(), TOKENS), st.integers(-2, 1)),
        st.just(("again",)),
    ),
    max_size=24,
)


@settings(max_examples=150, deadline=None)
@given(STEPS)
def test_any_leaders_against_the_naive_model(steps):
    log, naive = ledger(), Naive()
    sent: list[tuple[Prepare, tuple[int, ...]]] = []
    fixed: tuple[int, ...] = ()
    for step in steps:
        match step:
            case ("promise", more):
                naive.promised += more
                log.promise(enlist(naive.promised))
            case ("prepare", cut, other, tokens, height, view, finish):
                base = tuple(naive.tokens[:cut]) if other is None else other
                if naive.promised + view < 0:
                    continue
                message = prepare(naive.promised + view, max(1, naive.label[1] + height), base, tokens, finish=finish)
                sent.append((message, base))
                _accept_in_both(log, naive, message, base)
            case ("again",) if sent:
                _accept_in_both(log, naive, *sent[len(sent) // 2])
            case ("commit", cut, other, height):
                of = tuple(naive.tokens[:cut]) if other is None else other
                message = commit(naive.promised, max(1, naive.label[1] + height), of)
                before = snapshot(log)
                try:
                    log.commit(message)
                    accepted = True
                except PeerError as error:
                    assert error.code is ErrorCode.LEDGER_MISMATCH
                    assert snapshot(log) == before
                    accepted = False
                assert accepted == naive.commit(message, of)
        assert stream(log) == tuple(naive.tokens)
        assert (log.view, log.height, log.finish) == (*naive.label, naive.finish)
        assert (log.committed, log.finished) == (PROMPT_LENGTH + naive.committed, naive.finished)
        assert log.chain.digest == digest(naive.tokens), "the digest matches the tokens"
        assert stream(log)[: len(fixed)] == fixed, "committed tokens never change"
        fixed = stream(log)[: log.committed - PROMPT_LENGTH]


def _accept_in_both(log: Ledger, naive: Naive, message: Prepare, base: tuple[int, ...]) -> None:
    before = snapshot(log)
    try:
        record = log.accept(message)
        accepted = True
        assert record is None or (record.view, record.height, record.digest) == (
            message.view,
            message.height,
            message.digest,
        )
        assert record is not None or snapshot(log) == before
    except PeerError as error:
        assert error.code is ErrorCode.LEDGER_MISMATCH
        assert snapshot(log) == before
        accepted = False
    assert accepted == naive.accept(message, base)


# ---------------------------------------------------------------- after a restart


FOUNDED = Founded(session=SESSION, contract=CONTRACT, group=join_group(GROUP))


def replay(records: list[Any]) -> Ledger:
    log = Ledger.founded(records[0], GROUP)
    for record in records[1:]:
        match record:
            case Promised():
                log.replay_promise(record)
            case Accepted():
                log.replay_accepted(record)
            case Committed():
                log.replay_committed(record)
    return log


def durable(log: Ledger) -> tuple[Any, ...]:
    """Return the state that must survive a restart. The committed length may decrease."""
    target = (log.model, log.profile, log.profile_text, log.max_drafters)
    return (log.promised, target, log.view, log.height, log.finish, log.chain.tokens, log.chain.digest)


@settings(max_examples=80, deadline=None)
@given(STEPS)
def test_each_prefix_of_the_records_gives_the_state_that_they_describe(steps):
    log, records = ledger(), [FOUNDED]
    records.append(log.promise_again())
    states = [(1, durable(ledger_unpromised()), PROMPT_LENGTH), (2, durable(log), log.committed)]
    for step in steps:
        record: Any = None
        match step:
            case ("promise", more):
                record = log.promise(enlist(log.promised + more, model=f"m{log.promised}", max_drafters=more))
            case ("prepare", cut, _, tokens, height, _, finish):
                message = prepare(log.promised, max(1, log.height + height), stream(log)[:cut], tokens, finish=finish)
                try:
                    record = log.accept(message)
                except PeerError:
                    continue
            case ("commit", *_) if not log.empty and log.view == log.promised:
                log.commit(commit(log.promised, log.height, stream(log)))
                record = log.end_committed if log.finished else None
        if record is not None:
            records.append(record)
            states.append((len(records), durable(log), log.committed))
    for count, expected, committed in states:
        again = replay(records[:count])
        assert durable(again) == expected
        assert PROMPT_LENGTH <= again.committed <= committed, "uncommitted tokens must not be restored as committed"
    assert replay(records).finished == log.finished


def ledger_unpromised() -> Ledger:
    return Ledger.founded(FOUNDED, GROUP)


def test_inconsistent_record_is_detected():
    log = ledger_unpromised()
    wrong = Accepted(
        session=SESSION,
        view=0,
        height=1,
        position=PROMPT_LENGTH,
        tokens=(5,),
        digest=bytes(32),
        committed=PROMPT_LENGTH,
    )
    with pytest.raises(PrefixError, match="does not fit"):
        log.replay_accepted(wrong)
    with pytest.raises(PrefixError, match="outside"):
        ledger_unpromised().replay_accepted(
            Accepted(session=SESSION, view=0, height=1, position=99, tokens=(), digest=bytes(32), committed=99)
        )
