"""Sections 16.5 and 16.6 at a voter: what it votes for and refuses, also in later views. The suite leads."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.voting import Group, LeaderChannel, make_group
from conformance.live._kit.peer import Peer
from conformance.live._kit.quorum import enlist_voter, enlist_with_log
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import Recovery, live_case, repeat_after
from conformance.live._kit.sessions import flip_last_bit
from conformance.verdict import Failed
from dsdproto.registry import DismissReason, ErrorCode, Finish, Role
from dsdproto.wire.codec import encode_message, encode_payload
from dsdproto.wire.messages import Block, Close, Enlist, Enlisted, Error, Prepare, Verdict, Vote

MISMATCH = ErrorCode.LEDGER_MISMATCH


@live_case("voter/each-block-voted-for", "Each PREPARE gets a VOTE that repeats its fields", "Q-20", "Q-23", "Q-24")
async def votes(t: LiveHarness) -> None:
    _, leading, log = await enlist_with_log(t, blocks=4, committed=0)
    await leading.commit(4)
    await leading.prepare(log, (5,))


@live_case("voter/votes-together", "Pipelined PREPARE messages get votes that cover them all", "Q-24", "Q-20")
async def votes_together(t: LiveHarness) -> None:
    _, leading, log = await enlist_voter(t, max_tokens=60)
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
async def repeated(t: LiveHarness) -> None:
    group, leading, log = await enlist_voter(t, max_tokens=60)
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
async def replaces_tail(t: LiveHarness) -> None:
    group, leading, _ = await enlist_with_log(t)
    kept = leading.blocks[1]
    await leading.peer.hang_up()
    later = await group.lead(2, len(kept))
    later.height = 3
    await later.prepare(kept, (11, 12, 13))
    await later.peer.hang_up()
    again = await group.lead(3, len(kept))
    group.check_report(again.answer, 2, 4, (*kept, 11, 12, 13), len(kept), len(kept))


@live_case("voter/finish-in-log", "A block that ends the stream is reported with its finish", "Q-17", "Q-23", "Q-25")
async def finish_in_log(t: LiveHarness) -> None:
    group, leading, log = await enlist_voter(t)
    await leading.prepare(log, (5, 6), int(Finish.LENGTH))
    await leading.peer.hang_up()
    again = await group.lead(0)
    t.trial.expect("Q-17", "ENLISTED does not report the finish of the log", int(Finish.LENGTH), again.answer.finish)


@live_case("voter/report-too-long", "An ENLISTED that would exceed the leader's max_payload: CONTEXT_TOO_LONG", "Q-17",
           "F-2", bracket=True)  # fmt: skip
async def report_too_long(t: LiveHarness) -> None:
    group, leading, log = await enlist_voter(t, max_tokens=100_000)
    half = tuple(4 + n % 500 for n in range(15_000))  # Each block fits into the smallest max_payload.
    await leading.prepare(log, half)
    await leading.prepare(log + half, half)
    await leading.peer.hang_up()
    peer = await group.link(0, max_payload=65536)
    channel = await peer.open(group.enlist_of(0))
    await peer.refused(channel, "Q-17", ErrorCode.CONTEXT_TOO_LONG)


Make = Callable[[LeaderChannel, tuple[int, ...]], Any]


async def _reenlist(leading: LeaderChannel, after: Recovery | None) -> LeaderChannel:
    """Disconnect the leader and enlist the voter again, for a later view if ``after`` is a takeover."""
    if after is None:
        return leading
    await leading.peer.alive("H-2")
    await leading.peer.hang_up()
    # The cases use views 2 and 3 as wrong ones. View 6 has the same leader as view 0.
    again = await leading.group.lead(6 if after is Recovery.TAKEOVER else 0)
    again.blocks = leading.blocks
    return again


async def _refuse_block(t: LiveHarness, row: Refusal, after: Recovery | None = None, *, committed: int = 1) -> None:
    """The channel ends with LEDGER_MISMATCH, the log stays as it was, another session on the link goes on."""
    group, leading, log = await enlist_with_log(t, committed=committed)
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
async def after_the_end(t: LiveHarness, after: Recovery | None = None) -> None:
    _, leading, log = await enlist_voter(t)
    await leading.prepare(log, (5, 6), int(Finish.LENGTH))
    await leading.commit()
    leading = await _reenlist(leading, after)
    await leading.peer.send(leading.prepare_of((*log, 5, 6), (7,)), leading.channel, "after the end")
    await leading.peer.refused(leading.channel, "Q-25", MISMATCH)


repeat_after("voter/after-the-end", Recovery.REASSIGNMENT, Recovery.TAKEOVER)


@live_case("voter/says-wrong", "Messages that a leader may not send on a commit channel are refused", "CH-6", "Q-10",
           "E-3", bracket=True)  # fmt: skip
async def says_wrong(t: LiveHarness) -> None:
    group, leading, log = await enlist_with_log(t)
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


# ---------------------------------------------------------------- boundary values and later views

Prefix = tuple[int, ...]
LENGTH, CLOSED = int(Finish.LENGTH), int(Finish.CLOSED)
SMALLEST_MAX_PAYLOAD = 1 << 16
"""The smallest legal `max_payload`, in bytes."""


async def _refuses(peer: Peer, message: Enlist, clause: str, code: ErrorCode) -> None:
    await peer.refused(await peer.open(message), clause, code)


async def _resign(leader: LeaderChannel) -> None:
    """Give up leadership, and wait for a ping round trip so that the voter has received the message."""
    await leader.dismiss(int(DismissReason.RESIGNED))
    await leader.peer.alive("H-2")


async def _enlist_again(leader: LeaderChannel, view: int | None = None, committed: int | None = None) -> LeaderChannel:
    """Resign, then enlist the voter again over the same link, by default for this leader's next view."""
    await _resign(leader)
    return await leader.group.lead(leader.view + 3 if view is None else view, committed, leader.peer)


async def _expect_log(
    leader: LeaderChannel, view_and_height: tuple[int, int], log: Prefix, finish: int | None = None
) -> LeaderChannel:
    """Check that the voter reports this log to the same leader on a new channel, and return that channel."""
    again = await _enlist_again(leader, leader.view)
    answer, prompt = again.answer, len(leader.group.session.prompt)
    again.group.check_report(answer, *view_and_height, log, answer.committed, prompt)
    again.peer.trial.expect("Q-23", "the voter's ENLISTED has the wrong finish reason", finish, answer.finish)
    return again


async def _expect_mismatch(leader: LeaderChannel, message: Any, clause: str) -> LeaderChannel:
    """Check that ``message`` is refused and changes nothing. Return a new channel of the same view."""
    before = await _enlist_again(leader, leader.view)
    await before.peer.send(message, before.channel, f"violates {clause}")
    await before.peer.refused(before.channel, clause, ErrorCode.LEDGER_MISMATCH)
    after = await leader.group.lead(leader.view, peer=leader.peer)
    after.peer.trial.expect(clause, "a refused message changed the log", before.answer, after.answer)
    return after


async def _prepare_and_vote(leader: LeaderChannel, message: Prepare) -> None:
    await leader.peer.send(message, leader.channel)
    await leader.voted(message)


# ---------------------------------------------------------------- promises


@live_case("voter/enlist-by-others", "ENLIST is refused from a node that does not lead its view, new session or not",
           "Q-11")  # fmt: skip
async def enlist_by_others(t: LiveHarness) -> None:
    group = await make_group(t)
    last, stranger = await group.link(2), await t.connect(Role.LEADER, name="stranger")
    for peer in (last, stranger):
        await _refuses(peer, group.enlist_of(0), "Q-11", ErrorCode.LEDGER_MISMATCH)
    leader = await group.lead()  # The mock leader of view 0 sends a valid ENLIST.
    await _resign(leader)
    for peer, view in ((last, 3), (last, 4), (stranger, 2), (leader.peer, 5)):
        await _refuses(peer, group.enlist_of(view), "Q-11", ErrorCode.LEDGER_MISMATCH)
    await group.lead(0, peer=leader.peer)


@live_case("voter/enlist-in-five", "In a group of five, views rotate through all five; the voter may be last", "Q-11")
async def enlist_in_five(t: LiveHarness) -> None:
    group = await make_group(t)
    # Five 32-byte node ids: a mock, two absent members, a mock, and the voter under test.
    ids = group.first.node_id + t.rng.randbytes(64) + group.last.node_id + group.testee
    first, last = await group.link(0), await group.link(2)
    await _refuses(first, group.enlist_of(3, group=ids), "Q-11", ErrorCode.LEDGER_MISMATCH)
    for peer, view in ((last, 3), (first, 5), (last, (1 << 32) - 3)):
        await _resign(await group.lead(view, peer=peer, group=ids))


@live_case("voter/enlist-other-terms", "ENLIST with a changed contract field or member is refused in any view", "Q-12")
async def enlist_changed_contract(t: LiveHarness) -> None:
    group, leader, prompt = await enlist_voter(t)
    await _resign(leader)
    contract = group.session.contract
    others: tuple[dict[str, Any], ...] = (
        {"contract": replace(contract, prompt=(*prompt[:-1], prompt[-1] ^ 1))},
        {"contract": replace(contract, sampling=replace(contract.sampling, seed=contract.sampling.seed ^ 1))},
        {"contract": replace(contract, stop_tokens=(4,))},
        {"contract": replace(contract, profile=group.session.model.profile)},
        {"group": group.first.node_id + group.testee + t.rng.randbytes(32)},
        {"group": group.first.node_id + group.last.node_id + group.testee},
        {"group": group.ids + t.rng.randbytes(64)},
    )
    for view in (0, 15):
        for changes in others:
            await _refuses(leader.peer, group.enlist_of(view, **changes), "Q-12", ErrorCode.LEDGER_MISMATCH)
    await group.lead(0, peer=leader.peer)


@live_case("voter/older-views",
           "Older views are stale from the promise on: at once, while its channel is open, and later", "Q-10",
           "Q-13")  # fmt: skip
async def older_views(t: LiveHarness) -> None:
    group, leader, _ = await enlist_with_log(t)
    await _resign(leader)
    peer, channels, data = leader.peer, [], b""
    for message in (group.enlist_of(3), group.enlist_of(0)):
        channels.append(peer.channel())
        peer.judge.said(channels[-1], message)  # Raw writes bypass channel tracking, so record the message.
        data += encode_message(channels[-1], message)
    await peer.raw(data, "ENLIST of view 3 and of view 0 in one write")
    later = LeaderChannel(group, peer, channels[0], 3, await peer.expect(Enlisted, channels[0], "Q-10"))
    await peer.refused(channels[1], "Q-10", ErrorCode.VIEW_STALE)
    last = await group.link(2)
    await _refuses(last, group.enlist_of(2), "Q-13", ErrorCode.VIEW_STALE)
    await _resign(later)
    await _refuses(last, group.enlist_of(2), "Q-13", ErrorCode.VIEW_STALE)
    await group.lead(3, peer=peer)


@live_case("voter/leader-alive-always", "LEADER_ALIVE before any block, in a later view, and to the leader itself",
           "Q-14")  # fmt: skip
async def leader_alive_always(t: LiveHarness) -> None:
    group, leader, prompt = await enlist_voter(t)
    last = await group.link(2)
    for view in (0, 3):
        await _refuses(last, group.enlist_of(view + 2), "Q-14", ErrorCode.LEADER_ALIVE)
        await _refuses(leader.peer, group.enlist_of(view + 3), "Q-14", ErrorCode.LEADER_ALIVE)
        await leader.prepare(prompt, (5, 6))
        leader = await _enlist_again(leader)


@live_case("voter/leader-gone-by-error", "After an ERROR from either side, a voter promises a higher view", "Q-14")
async def leader_gone_by_error(t: LiveHarness) -> None:
    group, leader, prompt = await enlist_voter(t)
    peer = leader.peer
    await peer.send(Error(code=int(ErrorCode.COMPUTE_FAILED), clause="Q-44", text="simulated"), leader.channel)
    leader = await group.lead(3, peer=peer)
    await peer.send(leader.prepare_of(prompt, (5,), digest=bytes(32)), leader.channel, "violates Q-25")
    await peer.refused(leader.channel, "Q-25", ErrorCode.LEDGER_MISMATCH)
    await group.lead(6, peer=peer)


@live_case("voter/one-channel-always",
           "A newer channel ends the older one, even on the same link, and survives the old link", "Q-16", "Q-14",
           "Q-13")  # fmt: skip
async def one_channel_always(t: LiveHarness) -> None:
    group, leader, prompt = await enlist_voter(t)
    newer = await _enlist_again(leader)
    for peer in (leader.peer, await group.link(3)):
        older, newer = newer, await group.lead(3, peer=peer)
        await older.peer.refused(older.channel, "Q-16", ErrorCode.SESSION_EXISTS)
    await leader.peer.leave()
    await _refuses(await group.link(2), group.enlist_of(5), "Q-14", ErrorCode.LEADER_ALIVE)
    await newer.prepare(prompt, (5,))


@live_case("voter/report-from-anywhere", "ENLISTED has the log's view and height, and the requested tokens", "Q-17")
async def report_from_anywhere(t: LiveHarness) -> None:
    group, leader, log = await enlist_with_log(t, committed=2)
    known, prompt = len(leader.blocks[2]), len(group.session.prompt)
    for requested in (prompt + 1, known + 1, len(log) + 3):
        leader = await _enlist_again(leader, committed=requested)
        group.check_report(leader.answer, 0, 3, log, known, requested)
    await _resign(leader)
    await _refuses(leader.peer, group.enlist_of(leader.view, prompt - 1), "Q-17", ErrorCode.LEDGER_MISMATCH)
    new = await make_group(t)
    await _refuses(await new.link(0), new.enlist_of(0, len(new.session.prompt) - 1), "Q-17", ErrorCode.LEDGER_MISMATCH)


@live_case("voter/report-while-storing", "A block still being stored when ENLIST arrives is included in ENLISTED",
           "Q-17")  # fmt: skip
async def report_while_storing(t: LiveHarness) -> None:
    group, leader, log = await enlist_with_log(t, committed=0)
    peer, prompt = leader.peer, len(group.session.prompt)
    channel, enlist = peer.channel(), group.enlist_of(0)
    peer.judge.said(channel, enlist)
    data = encode_message(leader.channel, leader.prepare_of(log, (5, 6))) + encode_message(channel, enlist)
    await peer.raw(data, "PREPARE and ENLIST in one write")
    group.check_report(await peer.expect(Enlisted, channel, "Q-17"), 0, 4, (*log, 5, 6), prompt, prompt)


@live_case("voter/report-just-fits", "`max_payload` applies to the encoded ENLISTED, not to the whole log", "Q-17")
async def report_just_fits(t: LiveHarness) -> None:
    group, leader, prompt = await enlist_voter(t, max_tokens=100_000)
    tokens = (4,) * (SMALLEST_MAX_PAYLOAD // 3)
    half = len(tokens) // 2  # A single PREPARE could exceed the node's own `max_payload` (F-2).
    await leader.prepare(prompt, tokens[:half])
    await leader.prepare(prompt + tokens[:half], tokens[half:])
    await _resign(leader)
    peer = await group.link(0, max_payload=SMALLEST_MAX_PAYLOAD)
    await _refuses(peer, group.enlist_of(0), "Q-17", ErrorCode.CONTEXT_TOO_LONG)
    spare = len(encode_payload(leader.answer)) + 32  # the other fields, and room for an odd one
    again = await group.lead(0, len(prompt) + spare, peer)
    t.trial.expect("Q-17", "ENLISTED has the wrong number of tokens", len(tokens) - spare, len(again.answer.tokens))


# ---------------------------------------------------------------- votes


@live_case("voter/blocks-of-older-views", "PREPARE and COMMIT of an older view are refused on a newer one's channel",
           "Q-21")  # fmt: skip
async def blocks_of_older_views(t: LiveHarness) -> None:
    _, old, log = await enlist_with_log(t)
    leader = await _expect_mismatch(await _enlist_again(old), old.prepare_of(log, (5,)), "Q-21")
    await _expect_mismatch(leader, old.commit_of(3), "Q-21")


@live_case("voter/bases-nearly-right", "A base is refused if its last digest bit, position or one token is off", "Q-22")
async def bases_nearly_right(t: LiveHarness) -> None:
    group, leader, prompt = await enlist_voter(t)
    leader = await _expect_mismatch(leader, leader.prepare_of(prompt[:-1], (prompt[-1], 5)), "Q-22")
    await leader.prepare(prompt, (5, 6, 7))
    inner = (*prompt, 5)
    digest = group.session.digest_of(inner)
    for changes in ({"base": flip_last_bit(digest)}, {"position": len(inner) + 1}):
        leader = await _expect_mismatch(leader, leader.prepare_of(inner, (8,), **changes), "Q-22")


@live_case("voter/committed-in-later-views",
           "A later view may repeat committed tokens, but not remove or change the last one", "Q-22",
           "Q-25")  # fmt: skip
async def committed_in_later_views(t: LiveHarness) -> None:
    group, leader, _ = await enlist_with_log(t, committed=2)
    prompt, committed_log = group.session.prompt, leader.blocks[2]
    leader = await _enlist_again(leader)
    for base, tokens in (
        (committed_log[:-1], ()),
        (committed_log[:-1], (committed_log[-1] ^ 1, 5)),
        (prompt, committed_log[len(prompt) : -1]),
    ):
        leader = await _expect_mismatch(leader, leader.prepare_of(base, tokens), "Q-22")
    await leader.prepare(prompt, committed_log[len(prompt) :])
    await _expect_log(leader, (3, 4), committed_log)


@live_case("voter/cuts-and-labels",
           "A block truncates the log at its base, and sets the log's view and height to its own", "Q-23",
           "Q-24")  # fmt: skip
async def truncates_and_sets_view(t: LiveHarness) -> None:
    group, leader, log = await enlist_with_log(t, committed=0)
    prompt = group.session.prompt
    leader = await _enlist_again(leader)
    leader.height = 1  # the best log was another voter's, with fewer blocks
    await leader.prepare(prompt, log[len(prompt) : -1])
    leader = await _expect_log(leader, (3, 2), log[:-1])
    leader.height = 8  # The voter has missed some blocks.
    await leader.prepare(prompt, (*log[len(prompt) : -1], 0, group.session.model.v - 1))  # `v` is the vocabulary size.
    await _expect_log(leader, (3, 9), (*log[:-1], 0, group.session.model.v - 1))


@live_case("voter/finish-is-cut-off", "A block based at or before an uncommitted `finish` removes it", "Q-23")
async def finish_is_cut_off(t: LiveHarness) -> None:
    _, leader, prompt = await enlist_voter(t)
    log = (*prompt, 5, 6)
    for base, tokens in ((log, (7,)), (log, ()), (log[:-1], (8,))):
        await leader.prepare(prompt, (5, 6), CLOSED)
        leader = await _enlist_again(leader)
        await leader.prepare(base, tokens)
        leader = await _enlist_again(await _expect_log(leader, (leader.view, leader.height), base + tokens))


@live_case("voter/duplicates",
           "Duplicate blocks in a later view get a vote and change nothing; conflicting ones are refused", "Q-23",
           "Q-24", "Q-25")  # fmt: skip
async def duplicates(t: LiveHarness) -> None:
    _, leader, prompt = await enlist_voter(t)
    leader = await _enlist_again(leader)
    first = leader.prepare_of(prompt, (5, 6))
    await leader.prepare(prompt, (5, 6))
    await leader.prepare((*prompt, 5, 6), (7,))
    await leader.commit()
    last, log = leader.prepare_of((*prompt, 5, 6, 7), (8,)), (*prompt, 5, 6, 7, 8)
    for message in (last, first, replace(last, finish=CLOSED)):
        await _prepare_and_vote(leader, message)
    leader = await _expect_log(leader, (3, 3), log)
    for base, tokens, height in ((log[:-1], (9,), 2), (log, (9,), 3), (log, (9,), 1)):
        leader = await _expect_mismatch(leader, leader.prepare_of(base, tokens, height=height), "Q-23")


@live_case("voter/blocks-nearly-right",
           "A block is refused for a slightly wrong digest, even if empty, or one invalid token", "Q-25")  # fmt: skip
async def blocks_nearly_right(t: LiveHarness) -> None:
    group, leader, log = await enlist_with_log(t)
    digest = group.session.digest_of((*log, 5))
    for message in (
        leader.prepare_of(log, (5,), digest=flip_last_bit(digest)),
        leader.prepare_of(log, (), digest=digest, finish=CLOSED),
        leader.prepare_of(log, (5, group.session.model.v, 6)),
    ):
        leader = await _expect_mismatch(leader, message, "Q-25")


async def _commit_to_end(group: Group) -> tuple[LeaderChannel, Prefix]:
    """Commit a stream to its end. Return the leader's channel and the log."""
    leader, prompt = await group.lead(), group.session.prompt
    await leader.prepare(prompt, (5, 6), LENGTH)
    await leader.commit()
    return leader, (*prompt, 5, 6)


@live_case("voter/end-once-more",
           "Later views may repeat a committed end, with or without its tokens, and nothing follows it",
           "Q-25")  # fmt: skip
async def repeated_end(t: LiveHarness) -> None:
    leader, log = await _commit_to_end(await make_group(t))
    for base, tokens in ((log[:-2], (5, 6)), (log, ())):
        leader = await _enlist_again(leader)
        leader = await _expect_mismatch(leader, leader.prepare_of(log, (7,)), "Q-25")
        await leader.prepare(base, tokens, LENGTH)
        for more, finish in (((7,), LENGTH), ((), None), ((), CLOSED)):
            leader = await _expect_mismatch(leader, leader.prepare_of(log, more, finish=finish), "Q-25")


# ---------------------------------------------------------------- forgetting


@live_case("voter/names-are-kept", "The oldest of many forgotten sessions cannot be restarted in any view", "Q-63")
async def ended_ids_are_remembered(t: LiveHarness) -> None:
    one = await make_group(t)
    peer = await one.link(0)
    groups = [replace(one, session=replace(one.session, id=t.rng.randbytes(16))) for _ in range(20)]
    for group in groups:
        await (await group.lead(peer=peer)).dismiss(int(DismissReason.SESSION_ENDED))
    for view in (0, 3):
        await _refuses(peer, groups[0].enlist_of(view), "Q-63", ErrorCode.SESSION_UNKNOWN)
