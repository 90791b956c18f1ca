"""Sections 16.4 and 16.5: what a voter promises, and to whom. The suite leads, and is the other members."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.voting import Group, make_group
from conformance.live._kit.quorum import enlist_voter, enlist_with_log
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import live_case
from dsdproto.registry import DismissReason, ErrorCode, Finish, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_payload

MISMATCH, STALE, ALIVE = ErrorCode.LEDGER_MISMATCH, ErrorCode.VIEW_STALE, ErrorCode.LEADER_ALIVE
INVALID = ErrorCode.MESSAGE_INVALID


@live_case("voter/promise", "A voter that accepts a session reports an empty log", "Q-10", "Q-17", "Q-11")
async def promise(t: LiveHarness) -> None:
    group, leading, prompt = await enlist_voter(t)
    group.check_report(leading.answer, 0, 0, prompt, len(prompt), len(prompt))
    t.trial.expect("Q-17", "ENLISTED reports a `finish` although the log is empty", None, leading.answer.finish)


@live_case("voter/enlist-in-full", "ENLIST with all optional fields at their maximum is accepted", "R-5", "Q-10",
           since="draft-2")  # fmt: skip
async def enlist_in_full(t: LiveHarness) -> None:
    group = await make_group(t)
    leading = await group.lead(max_drafters=(1 << 16) - 1, followers=8)
    await leading.prepare(group.session.prompt, (5, 6), int(Finish.LENGTH))
    await leading.commit()
    await leading.dismiss(int(DismissReason.SESSION_ENDED))


@live_case("voter/promise-again", "The leader of the promised view reconnects, is accepted, and gets the voter's log",
           "Q-13", "Q-17", "Q-20")  # fmt: skip
async def promise_again(t: LiveHarness) -> None:
    group, leading, log = await enlist_with_log(t)
    known = len(leading.blocks[1])
    await leading.peer.hang_up()
    for asked in (known, len(group.session.prompt), len(log)):
        again = await group.lead(0, asked)
        group.check_report(again.answer, 0, 3, log, known, asked)
        await again.peer.hang_up()


@live_case("voter/higher-view", "When the leader is gone, a higher view is promised, and older ones are refused",
           "Q-10", "Q-13", "Q-14", "Q-17")  # fmt: skip
async def higher_view(t: LiveHarness) -> None:
    group, leading, log = await enlist_with_log(t)
    known = len(leading.blocks[1])
    await leading.peer.hang_up()
    later = await group.lead(2, known)
    group.check_report(later.answer, 0, 3, log, known, known)
    await later.peer.hang_up()
    peer = await group.link(0)
    channel = await peer.open(group.enlist_of(0, known))
    await peer.refused(channel, "Q-13", STALE)
    await peer.alive("E-3")
    again = await group.lead(3, known, peer=peer)
    group.check_report(again.answer, 0, 3, log, known, known)


@live_case("voter/leader-alive", "A higher view is refused while the leader of the promised one is connected", "Q-14",
           "E-3", bracket=True)  # fmt: skip
async def leader_alive(t: LiveHarness) -> None:
    group, leading, log = await enlist_with_log(t)
    peer = await group.link(2)
    channel = await peer.open(group.enlist_of(2))
    await peer.refused(channel, "Q-14", ALIVE)
    await leading.prepare(log, (5, 6))


@live_case("voter/resigned", "After DISMISS with RESIGNED, the next view is promised", "Q-40", "Q-14")
async def resigned(t: LiveHarness) -> None:
    group, leading, log = await enlist_with_log(t)
    await leading.dismiss(int(DismissReason.RESIGNED))
    later = await group.lead(2)
    prompt = len(group.session.prompt)
    group.check_report(later.answer, 0, 3, log, len(leading.blocks[1]), prompt)


@live_case("voter/reason-unknown", "An unknown dismiss reason is treated as RESIGNED", "Q-40")
async def reason_unknown(t: LiveHarness) -> None:
    group, leading, _ = await enlist_voter(t)
    await leading.dismiss(0x7FFE)
    await group.lead(2)


@live_case("voter/one-channel", "A second ENLIST of the promised view ends the older channel", "Q-16", "Q-13")
async def one_channel(t: LiveHarness) -> None:
    group, leading, log = await enlist_with_log(t)
    again = await group.lead(0, len(leading.blocks[1]))
    await leading.peer.refused(leading.channel, "Q-16", ErrorCode.SESSION_EXISTS)
    await leading.peer.alive("E-3")
    again.height = 3
    await again.prepare(log, (9,))


async def _refuse_enlist(t: LiveHarness, row: Refusal, *, view: int) -> None:
    group, leading, log = await enlist_with_log(t)
    sender = group.leader_of(view)
    peer = leading.peer if view == 0 else await t.connect(Role.LEADER, identity=sender, name="other")
    channel = await peer.open(group.enlist_of(**{"view": view, **row.invalid(group)}))
    await peer.refused(channel, row.clause, *row.codes)
    await leading.prepare(log, (7, 8))


def _swapped(group: Group) -> dict[str, Any]:
    return {"group": group.last.node_id + group.testee + group.first.node_id}


refusals(_refuse_enlist, "voter/enlist-", also="E-3", bracket=True, rows=[
    Refusal("not-the-leader", "ENLIST from a node that does not lead its view is refused", "Q-11",
            lambda g: {"view": 0}, MISMATCH, view=2),
    Refusal("not-a-member", "ENLIST for a group that the voter is not in is refused", "Q-11",
            lambda g: {"session": bytes(16), "group": g.first.node_id + bytes(32) + g.last.node_id}, MISMATCH, view=0),
    Refusal("other-contract", "ENLIST for a known session with another contract is refused", "Q-12",
            lambda g: {"contract": replace(g.session.contract, max_tokens=7)}, MISMATCH, view=0),
    Refusal("other-group", "ENLIST for a known session with another group is refused", "Q-12",
            lambda g: {**_swapped(g), "view": 0}, MISMATCH, view=2),
    Refusal("committed-in-prompt", "ENLIST with `committed` below the length of the prompt is refused", "Q-17",
            lambda g: {"committed": 1}, MISMATCH, view=0),
])  # fmt: skip


@live_case("voter/enlist-group-wrong", "A group that is not an odd number of distinct ids is refused", "Q-1", "E-3",
           bracket=True, revision=2)  # fmt: skip
async def enlist_group_wrong(t: LiveHarness) -> None:
    group = await make_group(t)
    peer = await group.link(0)
    first, testee, last = group.first.node_id, group.testee, group.last.node_id
    for wrong in (
        first + testee,
        first + testee + first,
        first + testee + last + bytes(32),
        first + testee + last[:31],
    ):
        item = cbor.decode(encode_payload(group.enlist_of(0)))
        item[3] = wrong
        channel = peer.channel()
        await peer.frame(int(MessageType.ENLIST), channel, cbor.encode(item), "not an odd number of different ids")
        await peer.refused(channel, "Q-1", INVALID)
    await group.lead(0, peer=peer)
