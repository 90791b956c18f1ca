"""Scripts that set up a `quorum` session: a group of mock voters at a leader, or a log at a voter under test.

The leader recruits each voter with ENLIST, and the voter reports its log in ENLISTED. Each block of tokens then goes
through PREPARE, VOTE and COMMIT.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Container
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import trio

from conformance.live._kit.client import Stream, open_stream
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.voting import Group, LeaderChannel, Surroundings, make_group
from conformance.live._kit.peer import Peer
from conformance.live._kit.sessions import Session
from conformance.live._kit.voter import MockVoter, mock_voter
from conformance.verdict import Failed
from dsdproto.registry import Feature, Role
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Enlist, Error, Goodbye

LEADER_AND_VOTER = (Role.LEADER, Role.VOTER)
ANOTHER_PROFILE = bytes(31) + b"\7"
QUIET_S = 0.15
"""Seconds to watch for something that the node must not do yet."""
MAX_UNCOMMITTED = 64
"""Blocks without a vote, four times what clause Q-36 has by default."""


def error_of(code: int) -> Error:
    return Error(code=int(code), clause="E-3", text="simulated by the suite")


async def disconnect(peer: Peer) -> None:
    """Send GOODBYE, and wait until the node has closed the link."""
    await peer.send(Goodbye(reason=0), grease=False)
    await peer.over("C-13")  # Wait for the connection to close.
    await peer.hang_up()


async def send_together(peer: Peer, *messages: tuple[int, Any]) -> None:
    """Send (channel, message) pairs in one write, so that they arrive together."""
    for channel, message in messages:
        peer.judge.said(channel, message)  # Raw writes bypass channel tracking, so record the message.
    await peer.raw(b"".join(encode_message(*each) for each in messages), "in one write")


@dataclass
class AnyGroup(Group):
    """A voter group with explicit members, of any number and in any order."""

    members: bytes

    @property
    def ids(self) -> bytes:
        return self.members


async def wait_for_enlist(
    t: Surroundings,
    peer: Peer,
    session: Session,
    clause: str,
    *,
    within: float | None = None,
    skip: Container[int] = (),
) -> MockVoter:
    """Wait for this session's ENLIST, ignoring those for the views in ``skip``."""
    channel, enlist = await peer.opening(
        Enlist, clause, lambda each: each.session == session.id and each.view not in skip, within=within
    )
    voter = MockVoter(t, peer, session.model)
    voter.accept(channel, enlist, session)
    return voter


async def lock_voters(t: LiveHarness) -> None:
    """Require the leader and voter roles, and keep other cases from connecting voters until this one ends."""
    for role in LEADER_AND_VOTER:
        await t.need_role(role)
    await t.keep("voters")  # Keep other cases from connecting voters until this one ends.


async def followers(t: LiveHarness, count: int) -> int | None:
    """Return the number of standby verifiers to request: ``count``, or None if the node lacks FOLLOWERS.

    Such a node may treat the field as unknown (clause R-1).
    """
    return count if Feature.FOLLOWERS in (await t.hello()).features else None


async def start_group(
    t: LiveHarness, session: Session, *peers: Peer, **opening: Any
) -> tuple[Stream, MockVoter, MockVoter]:
    """Send OPEN and wait until both other voters have ENLIST. Pass them as ``peers`` if they are already connected."""
    peers = peers or (await t.connect(Role.VOTER), await t.connect(Role.VOTER))
    for peer in peers:
        await peer.alive("H-2")
    stream = await open_stream(t, session, **{"max_drafters": 0, **opening})
    one, other = [await wait_for_enlist(t, peer, session, "Q-30") for peer in peers[:2]]
    return stream, one, other


async def open_group(
    t: LiveHarness, session: Session, *peers: Peer, **opening: Any
) -> tuple[Stream, MockVoter, MockVoter]:
    """Like :func:`start_group`, but also answer ENLIST and wait for OPENED."""
    stream, one, other = await start_group(t, session, *peers, **opening)
    await one.report()
    await other.report()
    await stream.start()
    return stream, one, other


async def read_tokens(stream: Stream, tokens: int) -> None:
    """Read the stream until the client has ``tokens`` tokens in total, or END."""
    while len(stream.session.committed) < tokens and stream.end is None:
        await stream.step()


async def enlist_voter(t: LiveHarness, **changes: Any) -> tuple[Group, LeaderChannel, tuple[int, ...]]:
    """(group, its leader's channel at the testee, the prompt)."""
    group = await make_group(t, **changes)
    return group, await group.lead(), group.session.prompt


async def enlist_with_log(
    t: LiveHarness, blocks: int = 3, committed: int = 1, **changes: Any
) -> tuple[Group, LeaderChannel, tuple[int, ...]]:
    """A log of some blocks of two tokens, the first ``committed`` of them committed: (group, leader, the whole log)."""
    group, leading, log = await enlist_voter(t, max_tokens=60, **changes)
    for _ in range(blocks):
        draft = tuple(t.rng.randrange(4, group.session.model.v) for _ in range(2))
        await leading.prepare(log, draft)
        log += draft
    if committed:
        await leading.commit(committed)
    return group, leading, log


@asynccontextmanager
async def mock_voters(t: LiveHarness, *members: dict[str, Any]) -> AsyncIterator[list[MockVoter]]:
    """The other voters, while no other case has any. They leave at the end, so that they are in nobody else's group."""
    await t.need_role(Role.VOTER)
    async with t.alone("voters"):
        hands_ = [await mock_voter(t, t.own_model(), **options) for options in members]
        try:
            yield hands_
        finally:
            with trio.CancelScope(shield=True), trio.move_on_after(2.0):
                for hand in hands_:
                    await hand.peer.leave()


def check_group(t: LiveHarness, stream: Stream, members: list[MockVoter]) -> None:
    """OPENED names an odd group, the leader first (clause Q-1)."""
    assert stream.opened is not None and stream.opened.group is not None
    ids = [stream.opened.group[i : i + 32] for i in range(0, len(stream.opened.group), 32)]
    if len(ids) % 2 == 0 or len(set(ids)) != len(ids):
        raise Failed("Q-1", "`group` is not an odd number of unique ids", "odd, different", [i.hex()[:8] for i in ids])
    t.trial.expect("Q-1", "the leader is not the first of the group", stream.peer.peer_id, ids[0])
    t.trial.expect("Q-2", "a new session does not begin in election term (view) 0", 0, stream.opened.view)
    connected = {hand.peer.identity.node_id for hand in members}
    strangers = [i.hex() for i in ids[1:] if i not in connected]
    t.trial.expect("Q-1", "the group has members that are not connected", [], strangers)
