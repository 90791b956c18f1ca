"""A voter that is killed and comes back to leaders that the suite plays: it still knows what it promised and forgot."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio

from conformance.chaos.network import Wire
from conformance.chaos.registering import chaos_case
from conformance.chaos.town import Node, Town
from conformance.live.peer import Peer
from conformance.live.voting import Group, Leading
from conformance.reach.pki import Identity
from conformance.trial import Trial
from conformance.verdict import Failed, Inconclusive
from dsdproto.registry import DismissReason, ErrorCode, Role
from dsdproto.wire.messages import Enlisted

LARGE = 1024
"""Bytes: smaller files hold no twelve blocks."""


@dataclass
class Road:
    """The way to a voter, wherever it listens after a restart."""

    town: Town
    wire: Wire

    @property
    def trial(self) -> Trial:
        return self.town.trial

    @property
    def nursery(self) -> trio.Nursery:
        return self.town.nursery

    async def connect(self, *roles: Role, identity: Identity, name: str, **hello: Any) -> Peer:
        """Raises Inconclusive where the network did not let it come about."""
        peer = await self.town.link(self.wire, *roles, identity=identity, name=name)
        if peer is None:
            raise Inconclusive(f"{name} could not connect to the voter")
        return peer


async def lone(t: Town) -> tuple[Node, Group]:
    """A voter that the case may kill, and a session in whose group the two others are the suite."""
    voter = await t.node("b", Role.VOTER, crashes=True)
    road = Road(t, await t.wire("suite->b", voter))
    first, last = (t.pool.authority.identity(name) for name in ("first", "last"))
    return voter, Group(road, t.session(quorum=True), first, last, voter.node_id)


async def some_blocks(leading: Leading) -> tuple[int, ...]:
    """Two blocks, none committed; gives the whole log."""
    log = leading.group.session.prompt
    for _ in range(2):
        tokens = leading.group.session.ahead(2)
        await leading.prepare(log, tokens)
        leading.group.session.extend(tokens)
        log += tokens
    return log


@chaos_case(
    "promises-survive", "A voter promised a later view and is killed: when it is back, the older leader is refused",
    "Q-60", "Q-61", "Q-10", "Q-13", "Q-17", role=Role.VOTER,
)  # fmt: skip
async def promises_survive(t: Town) -> None:
    voter, group = await lone(t)
    leading = await group.lead()
    log = await some_blocks(leading)
    await leading.peer.hang_up()
    later = await group.lead(2)
    await voter.crash()
    await later.peer.over("E-6")
    await voter.start()
    old = await group.link(0)
    await old.refused(await old.open(group.enlist_of(0)), "Q-13", ErrorCode.VIEW_STALE)
    again = await group.lead(2)
    known = len(group.session.prompt)
    group.check_report(again.answer, 0, 2, log, known, known)


@chaos_case(
    "names-survive", "A voter forgot a session and is killed: when it is back, it refuses to begin that one anew",
    "Q-63", "Q-40", "Q-61", role=Role.VOTER,
)  # fmt: skip
async def names_survive(t: Town) -> None:
    voter, group = await lone(t)
    leading = await group.lead()
    await leading.dismiss(DismissReason.SESSION_ENDED)  # nothing was founded: it is forgotten at once
    for back in (False, True):
        if back:
            await voter.crash()
            await voter.start()
        peer = await group.link(0)
        await peer.refused(await peer.open(group.enlist_of(0)), "Q-63", ErrorCode.SESSION_UNKNOWN)
        await peer.hang_up()


@chaos_case(
    "damaged-store", "What a voter stored is damaged in its middle: it does not vote with the rest of it",
    "Q-61", role=Role.VOTER,
)  # fmt: skip
async def damaged_store(t: Town) -> None:
    """A store may have copies, or room that nothing stands in: who still knows all that it voted for, passes."""
    voter, group = await lone(t)
    leading = await group.lead()
    log = group.session.prompt
    for _ in range(12):
        await leading.prepare(log, (5, 6))
        log += (5, 6)
    await voter.crash()
    await leading.peer.over("E-6")
    t.trial.note(f"damaged: {', '.join(spoilt(Path(voter.config['store']))) or 'nothing was there'}")
    try:
        await voter.start()
    except Failed as refusal:
        t.trial.note(f"it does not start with such a store: {refusal.finding.got}")
        return
    peer = await group.link(0)
    channel = await peer.open(group.enlist_of(0))
    arrival = await peer.anything(channel, "Q-10", "ENLISTED or ERROR")
    if isinstance(arrival.message, Enlisted) and (arrival.message.height, arrival.message.position) != (12, len(log)):
        said = "after damage in the middle of its store a voter takes part with the rest"
        raise Failed("Q-61", said, f"height 12, position {len(log)}, or a refusal", arrival.message)


def spoilt(store: Path) -> list[str]:
    """Some bytes in the middle of each larger file become others. Gives the names of the files."""
    found = sorted(path for path in store.rglob("*") if path.is_file() and path.stat().st_size >= LARGE)
    for path in found:
        with path.open("r+b") as file:
            file.seek(path.stat().st_size // 2)
            rest = file.read(32)
            file.seek(-len(rest), os.SEEK_CUR)
            file.write(bytes(byte ^ 0x55 for byte in rest))
    return [path.name for path in found]
