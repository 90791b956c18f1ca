"""Leader cases for sections 16.6 and 16.10: how it handles votes and a voter's refusals.

The leader asks each voter to join a session (ENLIST), proposes blocks of tokens (PREPARE), and commits those that a
majority has acknowledged (VOTE).
The mock voters' `on_enlist` and `on_prepare` hooks can delay or replace the correct answer.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace

import trio

from conformance.live import hands as mocks
from conformance.live._leader_recovery import TAKEOVER_TIMEOUT_S, other_member, prepare_takeover
from conformance.live._recovery import Recovery
from conformance.live._refusal_tables import Refusal, refusals
from conformance.live._session_helpers import flip_last_bit, live_case
from conformance.live.cases_quorum import VOTING
from conformance.live.cases_quorum import group_of as mock_voters
from conformance.live.hands import delayed_by
from conformance.live.members import MemberHand as MockVoter
from conformance.live.streams import open_stream, quorum_session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.verdict import Failed, Skipped
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire.messages import Enlist, Enlisted, Error, Prepare, Vote, Wait

REENLIST_TIMEOUT_S = 8.0
"""Seconds within which the leader must retry a voter that refused: four times the vote timeout of section 16.8."""
NEXT_PREPARE_WAIT_S = 0.3
"""Seconds that a voter waits for a further PREPARE, to vote on both at once."""
UNKNOWN = Error(code=int(ErrorCode.SESSION_UNKNOWN), clause="Q-63", text="simulated by the suite")
_wait_for: Callable[..., Awaitable[None]] = MockVoter.until


async def _never_vote(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> None:
    """Never vote."""


@live_case("leader/quorum-one-vote-for-all", "A VOTE for a later block counts for those before it", "Q-24", **VOTING)
async def one_vote_for_all(t: LiveHarness) -> None:
    """One voter skips its vote whenever a later block arrives soon, and the other never votes."""

    async def last_only(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote | None:
        with trio.move_on_after(0.0 if prepare.finish is not None else NEXT_PREPARE_WAIT_S):
            while not any(isinstance(message, Prepare) for message in mock.peer.waiting(channel)):
                await trio.sleep(NEXT_PREPARE_WAIT_S / 30)
            return None
        return correct

    async def once(mock: MockVoter, enlist: Enlist, correct: Enlisted) -> Enlisted | None:
        return correct if len(mock.enlists) == 1 else None

    async with mock_voters(t, {"on_prepare": last_only, "on_enlist": once}, {"on_prepare": _never_vote}) as (voter, _):
        await mocks.verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t, max_tokens=4))
        await stream.start()
        await _wait_for(voter, lambda: voter.finish is not None, "Q-37", "the end of the stream is not proposed")
        await _wait_for(
            voter, lambda: voter.dismissed is not None, "Q-24", "a VOTE for the last block does not commit it"
        )
        await stream.finish()


async def _refuse_vote(t: LiveHarness, row: Refusal, after: Recovery | None = None) -> None:
    """The row corrupts one VOTE. The other voter waits, so that nothing is committed meanwhile."""
    if after:  # The case is being repeated after a leader failover.
        return await _wrong_first_vote(t, row.invalid)

    async def wrong(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote | None:
        return None if prepare.finish is None else row.invalid(correct)

    async def later(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote:
        await _expect_mismatch(members[0])
        return correct

    async with mock_voters(t, {"on_prepare": wrong}, {"on_prepare": later}) as members:
        await mocks.verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t, max_tokens=1))
        await stream.start()
        await _expect_mismatch(members[0])
        await stream.finish()


async def _wrong_first_vote(t: LiveHarness, corrupt: Callable[[Vote], Vote]) -> None:
    """Corrupt the first VOTE after a takeover. The verifier is paused, so that no later block exists."""

    async def wrong(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote:
        return corrupt(correct)

    await t.need_role(Role.VOTER)
    previous = await prepare_takeover(t)
    await mocks.verifier(t, t.own_model(), allowed=0)  # The verifier withholds its verdicts.
    voter = await other_member(t, previous, on_prepare=wrong)
    await previous.leading.peer.hang_up()
    await _wait_for(voter, lambda: bool(voter.prepares), "Q-41", "no PREPARE after the takeover", TAKEOVER_TIMEOUT_S)
    await _expect_mismatch(voter)


async def _expect_mismatch(voter: MockVoter) -> None:
    reason = "a VOTE for a block that was not sent on its channel is not refused"
    await _wait_for(voter, lambda: bool(voter.errors), "Q-24", reason)
    if voter.errors[0].code != ErrorCode.LEDGER_MISMATCH:
        raise Failed("Q-24", reason, "LEDGER_MISMATCH", voter.errors[0])


refusals(_refuse_vote, "leader/quorum-vote-", repeat=[Recovery.TAKEOVER], **VOTING, rows=[
    Refusal("other-view", "A VOTE of another view is refused", "Q-24", lambda vote: replace(vote, view=vote.view + 3)),
    Refusal("next-height", "A VOTE for the next height is refused", "Q-24",
            lambda vote: replace(vote, height=vote.height + 1)),
    Refusal("end-of-digest", "A VOTE whose digest differs in its last byte is refused", "Q-24",
            lambda vote: replace(vote, digest=flip_last_bit(vote.digest))),
])  # fmt: skip


@live_case("leader/quorum-vote-of-another-channel", "A VOTE for a block that only another voter was sent is refused",
           "Q-24", since="draft-4", **VOTING)  # fmt: skip
async def vote_of_another_channel(t: LiveHarness) -> None:
    """A late voter is sent all blocks as one (clause Q-33), but votes for the first of them."""

    async def late(mock: MockVoter, enlist: Enlist, correct: Enlisted) -> Enlisted:
        await _wait_for(early, lambda: early.finish is not None, "Q-37", "the end of the stream is not proposed")
        return correct

    async def first_only(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote | None:
        return correct if prepare.finish is None else None

    async def vote_for_first(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote:
        if early.prepares[0].height == prepare.height:
            raise Skipped("this case needs several blocks, but the leader proposed the whole stream as one block")
        return replace(correct, height=early.prepares[0].height, digest=early.prepares[0].digest)

    async with mock_voters(t, {"on_prepare": first_only}, {"on_enlist": late, "on_prepare": vote_for_first}) as (
        early,
        voter,
    ):
        await mocks.verifier(t, t.own_model())
        await (await open_stream(t, quorum_session(t, max_tokens=3))).start()
        await _expect_mismatch(voter)


@live_case("leader/quorum-voter-mismatch", "A voter that refused a block is enlisted and caught up again", "Q-22",
           waits=2.0, **VOTING)  # fmt: skip
async def voter_mismatch(t: LiveHarness) -> None:
    async def once(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote | Error:
        if len(mock.enlists) > 1:
            return correct
        return Error(code=int(ErrorCode.LEDGER_MISMATCH), clause="Q-22", text="simulated by the suite")

    async with mock_voters(t, {"on_prepare": once}, {}) as (voter, _):
        await mocks.verifier(t, t.own_model(), twist=delayed_by(0.2))
        await (await open_stream(t, quorum_session(t, max_tokens=500))).start()
        await _wait_for(
            voter,
            lambda: len(voter.enlists) > 1,
            "Q-22",
            "a voter that refused is not enlisted again",
            REENLIST_TIMEOUT_S,
        )
        before = len(voter.prepares)
        await _wait_for(voter, lambda: len(voter.prepares) > before, "Q-22", "a voter that refused is not caught up")


@live_case("leader/quorum-voter-forgot",
           "A member that has forgotten the session counts as lost; the session continues", "Q-63",
           **VOTING)  # fmt: skip
async def voter_forgot(t: LiveHarness) -> None:
    gate = trio.Event()

    async def forgot(mock: MockVoter, enlist: Enlist, correct: Enlisted) -> Error:
        return UNKNOWN

    async def later(mock: MockVoter, enlist: Enlist, correct: Enlisted) -> Enlisted:
        await gate.wait()
        return correct

    async with mock_voters(t, {"on_enlist": forgot}, {"on_enlist": later}) as (lost, _):
        await mocks.verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t, max_tokens=4))
        await _wait_for(lost, lambda: bool(lost.enlists), "Q-30", "a member is not enlisted")
        await stream.peer.silent(stream.channel, "Q-63", NEXT_PREPARE_WAIT_S, but=(Wait,))
        gate.set()
        await stream.start()
        await stream.finish()
