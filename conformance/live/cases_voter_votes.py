"""Section 16.6: what a voter votes for, and what it refuses. The suite leads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from conformance.live._recovery import Recovery, repeat_after
from conformance.live._refusal_tables import Refusal, refusals
from conformance.live._session_helpers import live_case
from conformance.live.cases_voter import founded, with_log
from conformance.live.testee import LiveTestee
from conformance.live.voting import Leading, make_group
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, Finish
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Block, Close, Verdict, Vote

MISMATCH = ErrorCode.LEDGER_MISMATCH


@live_case("voter/each-block-voted-for", "Each PREPARE gets a VOTE that repeats its fields", "Q-20", "Q-23", "Q-24")
async def votes(t: LiveTestee) -> None:
    _, leading, log = await with_log(t, blocks=4, committed=0)
    await leading.commit(4)
    await leading.prepare(log, (5,))


@live_case("voter/votes-together", "Pipelined PREPARE messages get votes that cover them all", "Q-24", "Q-20")
async def votes_together(t: LiveTestee) -> None:
    _, leading, log = await founded(t, max_tokens=60)
    data, heights = b"", []
    for n in range(4):
        message = leading.prepare_of(log, (4 + n, 9))
        data += encode_message(leading.channel, message)
        log += (4 + n, 9)
        leading.height += 1
        heights.append((message.height, message.digest))
    await leading.peer.raw(data, "four PREPARE messages in one write")
    last = 0
    while last < 4:
        vote = await leading.peer.expect(Vote, leading.channel, "Q-24")
        if (vote.height, vote.digest) not in heights or vote.height <= last:
            raise Failed("Q-24", "VOTE is out of order, or matches no PREPARE that was sent", heights, vote)
        last = vote.height


@live_case("voter/repeated", "A PREPARE that is repeated is voted for again, and changes nothing", "Q-23", "Q-25")
async def repeated(t: LiveTestee) -> None:
    group, leading, log = await founded(t, max_tokens=60)
    first = leading.prepare_of(log, (5, 6))
    for _ in range(3):
        await leading.peer.send(first, leading.channel)
        await leading.voted(first)
    leading.height = 1
    leading.blocks[1] = (*log, 5, 6)
    await leading.prepare((*log, 5, 6), (7,))
    await leading.peer.send(first, leading.channel, "an older block once more")
    await leading.voted(first)
    await leading.peer.hang_up()
    again = await group.lead(0)
    group.check_report(again.answer, 0, 2, (*log, 5, 6, 7), len(log), len(log))


@live_case("voter/replaces-tail", "A later view replaces what is not committed", "Q-22", "Q-23", "Q-17")
async def replaces_tail(t: LiveTestee) -> None:
    group, leading, _ = await with_log(t)
    kept = leading.blocks[1]
    await leading.peer.hang_up()
    later = await group.lead(2, len(kept))
    later.height = 3
    await later.prepare(kept, (11, 12, 13))
    await later.peer.hang_up()
    again = await group.lead(3, len(kept))
    group.check_report(again.answer, 2, 4, (*kept, 11, 12, 13), len(kept), len(kept))


@live_case("voter/finish-in-log", "A block that ends the stream is reported with its finish", "Q-17", "Q-23", "Q-25")
async def finish_in_log(t: LiveTestee) -> None:
    group, leading, log = await founded(t)
    await leading.prepare(log, (5, 6), int(Finish.LENGTH))
    await leading.peer.hang_up()
    again = await group.lead(0)
    t.trial.expect("Q-17", "ENLISTED does not report the finish of the log", int(Finish.LENGTH), again.answer.finish)


@live_case("voter/report-too-long", "An ENLISTED that would exceed the leader's max_payload: CONTEXT_TOO_LONG", "Q-17",
           "F-2", bracket=True)  # fmt: skip
async def report_too_long(t: LiveTestee) -> None:
    group, leading, log = await founded(t, max_tokens=100_000)
    half = tuple(4 + n % 500 for n in range(15_000))  # Each block fits into the smallest max_payload.
    await leading.prepare(log, half)
    await leading.prepare(log + half, half)
    await leading.peer.hang_up()
    peer = await group.link(0, max_payload=65536)
    channel = await peer.open(group.enlist_of(0))
    await peer.refused(channel, "Q-17", ErrorCode.CONTEXT_TOO_LONG)


Make = Callable[[Leading, tuple[int, ...]], Any]


async def _reenlist(leading: Leading, after: Recovery | None) -> Leading:
    """Disconnect the leader and enlist the voter again, for a later view if ``after`` is a takeover."""
    if after is None:
        return leading
    await leading.peer.alive("H-2")
    await leading.peer.hang_up()
    # The cases use views 2 and 3 as wrong ones. View 6 has the same leader as view 0.
    again = await leading.group.lead(6 if after is Recovery.TAKEOVER else 0)
    again.blocks = leading.blocks
    return again


async def _refuse_block(t: LiveTestee, row: Refusal, after: Recovery | None = None, *, committed: int = 1) -> None:
    """The channel ends with LEDGER_MISMATCH, the log stays as it was, another session on the link goes on."""
    group, leading, log = await with_log(t, committed=committed)
    leading = await _reenlist(leading, after)
    beside = await make_group(t)
    beside.first = group.first
    other = await beside.lead(0, peer=leading.peer)
    known = len(leading.blocks[committed])
    await leading.peer.send(row.invalid(leading, log), leading.channel, f"violates {row.clause}")
    await leading.peer.refused(leading.channel, row.clause, MISMATCH)
    await other.prepare(beside.session.prompt, (5, 6))
    again = await group.lead(leading.view, peer=leading.peer)
    group.check_report(again.answer, 0, 3, log, known, len(group.session.prompt))


def _prepare(**changes: Any) -> Make:
    return lambda leading, log: leading.prepare_of(log, (5, 6), **changes)


refusals(_refuse_block, "voter/", also="E-3", bracket=True, repeat=[Recovery.REASSIGNMENT, Recovery.TAKEOVER], rows=[
    Refusal("prepare-other-view", "PREPARE of another view than the channel's is refused", "Q-21", _prepare(view=3)),
    Refusal("prepare-older-view", "PREPARE of another leader's view is refused", "Q-21", _prepare(view=2)),
    Refusal("prepare-base-unknown", "A base that is not in the log is refused", "Q-22 S-PFX-3",
            _prepare(base=bytes(32))),
    Refusal("prepare-base-ahead", "A base beyond the end of the log is refused", "Q-22 S-PFX-3",
            lambda w, log: w.prepare_of((*log, 5), (6,))),
    Refusal("prepare-base-in-prompt", "A base within the prompt is refused", "Q-22",
            lambda w, log: w.prepare_of(log[:1], log[1:])),
    Refusal("prepare-changes-committed", "PREPARE that would change a committed token is refused", "Q-22",
            lambda w, log: w.prepare_of(
                w.group.session.prompt, tuple(4 if x != 4 else 5 for x in log[len(w.group.session.prompt) :])
            )),
    Refusal("prepare-cuts-committed", "PREPARE that would remove a committed token is refused", "Q-22",
            lambda w, log: w.prepare_of(log[: len(w.blocks[1]) - 1], ()), committed=2),
    Refusal("prepare-wrong-digest", "A digest that does not match base and tokens is refused", "Q-25",
            _prepare(digest=bytes(32))),
    Refusal("prepare-half-the-digest", "A digest that matches only in its short form is refused", "Q-25 S-PFX-4",
            lambda w, log: w.prepare_of(log, (5, 6), digest=w.group.session.digest_of((*log, 5, 6))[:16] + bytes(16))),
    Refusal("prepare-outside", "A token outside the vocabulary is refused", "Q-25",
            lambda w, log: w.prepare_of(log, (w.group.session.model.v,))),
    # A later view may replace the block.
    Refusal("prepare-same-height", "A different block at an accepted height is refused: the leader equivocates", "Q-23",
            lambda w, log: w.prepare_of(w.blocks[2], (4, 4, 4), height=3), repeat=[Recovery.REASSIGNMENT]),
    Refusal("commit-other-view", "COMMIT of another view is refused", "Q-21", lambda w, log: w.commit_of(3, view=3)),
    Refusal("commit-unknown", "COMMIT of a block that the log does not hold is refused", "Q-39",
            lambda w, log: w.commit_of(3, digest=bytes(32))),
    Refusal("commit-position", "COMMIT with the digest of another position is refused", "Q-39",
            lambda w, log: w.commit_of(3, position=len(log) - 1)),
    Refusal("commit-ahead", "COMMIT of a block that was not proposed yet is refused", "Q-39",
            lambda w, log: w.commit_of(3, height=4)),
])  # fmt: skip


@live_case("voter/after-the-end", "Nothing follows a committed block that ends the stream", "Q-25", "E-3", bracket=True)
async def after_the_end(t: LiveTestee, after: Recovery | None = None) -> None:
    _, leading, log = await founded(t)
    await leading.prepare(log, (5, 6), int(Finish.LENGTH))
    await leading.commit()
    leading = await _reenlist(leading, after)
    await leading.peer.send(leading.prepare_of((*log, 5, 6), (7,)), leading.channel, "after the end")
    await leading.peer.refused(leading.channel, "Q-25", MISMATCH)


repeat_after("voter/after-the-end", Recovery.REASSIGNMENT, Recovery.TAKEOVER)


@live_case("voter/says-wrong", "Messages that a leader may not send on a commit channel are refused", "CH-6", "Q-10",
           "E-3", bracket=True)  # fmt: skip
async def says_wrong(t: LiveTestee) -> None:
    group, leading, log = await with_log(t)
    for message in (
        Vote(view=0, height=1, digest=bytes(32)),
        Verdict(round=1, accepted=0, token=4, digest=bytes(16), margin=0),
        Block(position=3, tokens=(4,)),
        Close(),
    ):
        await leading.peer.send(message, leading.channel, "not allowed from a leader here", wild=True)
        await leading.peer.refused(leading.channel, "CH-6", ErrorCode.MESSAGE_UNEXPECTED)
        leading = await group.lead(0, peer=leading.peer)
    leading.height = 3
    await leading.prepare(log, (5,))
