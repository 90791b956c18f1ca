"""A voter under random messages, timers, links and restarts: it persists before replying, and keeps all commits."""

from __future__ import annotations

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto.commit.ledger import Ledger
from dsdproto.effects import LOCAL_FAR, LinkDown, LinkUp, Persist, Refuse, Send, TimerFired
from dsdproto.registry import DismissReason
from dsdproto.roles.voter import Voter, VoterConfig
from dsdproto.wire.messages import Close, Dismiss, Enlisted, Error, Resume, Vote
from tests.support.commit_cases import (
    ADA,
    CID,
    EVE,
    HELLOS,
    PROMPT_LENGTH,
    SESSION,
    VoterHarness,
    commit,
    digest,
    enlist,
    prepare,
)

LINK = {0: ADA, 1: LOCAL_FAR, 2: CID}
"""Link from bob's voter to the leader of each view, keyed by view mod 3. Bob's own leader uses the in-process link."""
STEP = st.one_of(
    st.tuples(st.just("enlist"), st.integers(0, 6), st.booleans()),  # view; whether its own leader sends it
    st.tuples(
        st.just("prepare"),
        st.integers(0, 4),  # length of the base
        st.lists(st.integers(0, 1), max_size=2).map(tuple),
        st.integers(-1, 2),  # height, relative to the log's
        st.sampled_from([None, None, None, 2]),  # finish reason
    ),
    st.tuples(st.just("repeat")),
    st.tuples(st.just("commit"), st.integers(0, 4), st.integers(-1, 1)),  # length; relative height
    st.tuples(st.just("dismiss"), st.sampled_from(list(DismissReason))),
    st.tuples(st.just("error")),
    st.tuples(st.just("resume"), st.integers(-1, 3)),  # client's position, relative to the commit position
    st.tuples(st.just("close")),
    st.tuples(st.just("timer"), st.sampled_from(["suspect", "forget"])),
    st.tuples(st.just("link"), st.sampled_from([ADA, CID, EVE])),
    st.tuples(st.just("sync")),
    st.tuples(st.just("restart"), st.integers(0, 3)),  # pending records that reach the disk
)


class DurabilityChecker(VoterHarness):
    """A harness that fails if a VOTE or ENLISTED is sent without waiting for a Persist effect."""

    def __init__(self, voter: Voter | None = None) -> None:
        super().__init__("bob", VoterConfig(retention=0.5), voter)
        self.released: list[Any] = []

    def do(self, event: Any) -> list[Any]:
        effects = super().do(event)
        for effect in effects:
            assert not isinstance(effect, Send) or not isinstance(effect.message, (Vote, Enlisted)), effect
        return effects

    def sync(self) -> list[Any]:
        """Persist one record at a time, and check each released message against the durable state."""
        for persist in self.pending:
            self.disk.append(persist.record)
            for effect in persist.then:
                assert isinstance(effect, Send)
                self.released.append(effect.message)
                durable = restore_voter(self.disk).seats[SESSION].ledger  # the session's log after a restart
                match effect.message:
                    case Vote(view=view, height=height, digest=vote_digest):
                        assert durable.promised >= view and (durable.view, durable.height) >= (view, height)
                        # The digest must be that of some prefix of the durable log.
                        assert any(durable.chain.names(at, vote_digest) for at in range(durable.chain.position + 1))
                    case Enlisted():
                        assert (durable.view, durable.height) == (effect.message.view, effect.message.height)
                        assert (durable.chain.position, durable.chain.digest) == (
                            effect.message.position,
                            effect.message.digest,
                        )
        self.pending.clear()
        return []


def restore_voter(records: list[Any]) -> Voter:
    voter = Voter(VoterConfig(retention=0.5), HELLOS["bob"].node_id)
    voter.restore(records)
    return voter


def session_ledger(harness: VoterHarness) -> Ledger | None:
    state = harness.voter.seats.get(SESSION)
    return None if state is None else state.ledger


@settings(max_examples=120, deadline=None)
@given(st.lists(STEP, max_size=30))
def test_state_is_stored_before_sending_and_commits_are_stable(steps):
    harness, channel, committed, promised = DurabilityChecker(), 1, (), 0
    last: Any = None
    for step in steps:
        harness.now += 0.2
        ledger = session_ledger(harness)
        state = harness.voter.seats.get(SESSION)
        at = state.leader if state is not None and state.leader is not None else (ADA, 1)
        stream = () if ledger is None else ledger.chain.tokens_from(PROMPT_LENGTH)
        view, height = (0, 0) if ledger is None else (ledger.promised, ledger.height)
        match step:
            case ("enlist", wanted, from_leader):
                channel += 2
                harness.get(LINK[wanted % 3] if from_leader else EVE, channel, enlist(wanted))
            case ("prepare", length, tokens, height_delta, finish):
                last = prepare(view, max(1, height + height_delta), stream[:length], tokens, finish=finish)
                harness.get(*at, last)
            case ("repeat",) if last is not None:
                harness.get(*at, last)
            case ("commit", length, height_delta):
                harness.get(*at, commit(view, max(1, height + height_delta), stream[:length]))
            case ("dismiss", reason):
                harness.get(*at, Dismiss(reason=int(reason)))
            case ("error",):
                harness.get(*at, Error(code=0x011C, clause="Q-44", text="no"))
            case ("resume", ahead):
                client_tokens = (*stream, 0, 1, 0)[: max(0, len(committed) + ahead)]
                position = PROMPT_LENGTH + len(client_tokens)
                channel += 2
                harness.get(EVE, channel, Resume(session=SESSION, position=position, digest=digest(client_tokens)))
            case ("close",):
                harness.get(EVE, channel, Close())
            case ("timer", name):
                harness.do(TimerFired((name, SESSION)))
            case ("link", link):
                harness.do(LinkDown(link, "lost"))
                name = {ADA: "ada", CID: "cid", EVE: "eve"}[link]
                harness.do(LinkUp(link, HELLOS[name], frozenset(), True))
            case ("sync",):
                harness.sync()
            case ("restart", num_persisted):
                disk = harness.disk + [persist.record for persist in harness.pending[:num_persisted]]
                before = restore_voter(harness.disk).seats.get(SESSION)
                committed, promised = (), 0
                if before is not None:
                    committed = before.ledger.chain.tokens_from(PROMPT_LENGTH)[
                        : before.ledger.committed - PROMPT_LENGTH
                    ]
                    promised = before.ledger.promised
                harness = DurabilityChecker(restore_voter(disk))
                harness.disk = disk
                for effect in harness.voter.wake(harness.now):
                    assert not isinstance(effect, (Send, Persist, Refuse))
        ledger = session_ledger(harness)
        if ledger is None:
            committed, promised = (), 0
            continue
        now = ledger.chain.tokens_from(PROMPT_LENGTH)
        assert now[: len(committed)] == committed, "committed tokens never change"
        assert ledger.committed - PROMPT_LENGTH >= len(committed), "the commit position never decreases"
        assert ledger.promised >= promised, "the promised view never decreases"
        committed, promised = now[: ledger.committed - PROMPT_LENGTH], ledger.promised
        assert ledger.chain.digest == digest(now)
