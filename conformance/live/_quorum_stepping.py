"""Mock voters that step a leader through a replicated (`quorum`) session, one message at a time.

The leader recruits each voter with ENLIST, and the voter reports its log in ENLISTED. Each block of tokens then goes
through PREPARE, VOTE and COMMIT. The test case decides when each vote is sent.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from typing import Any

from conformance.live.members import MemberHand
from conformance.live.peer import Peer
from conformance.live.sessions import Session
from conformance.live.streams import Stream, open_stream
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.live.voting import Group, Surroundings
from dsdproto.registry import Feature, Role
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Enlist, Error, Goodbye

LEADER_AND_VOTER = (Role.LEADER, Role.VOTER)
ANOTHER_PROFILE = bytes(31) + b"\7"
QUIET_S = 0.15
"""Seconds to watch for something that the node must not do yet."""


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
    t: Surroundings, peer: Peer, session: Session, clause: str,
    *, within: float | None = None, skip: Container[int] = ()
) -> MemberHand:
    """Wait for this session's ENLIST, ignoring those for the views in ``skip``."""
    channel, enlist = await peer.opening(
        Enlist, clause, lambda each: each.session == session.id and each.view not in skip, within=within
    )
    voter = MemberHand(t, peer, session.model)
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
) -> tuple[Stream, MemberHand, MemberHand]:
    """Send OPEN and wait until both other voters have ENLIST. Pass them as ``peers`` if they are already connected."""
    peers = peers or (await t.connect(Role.VOTER), await t.connect(Role.VOTER))
    for peer in peers:
        await peer.alive("H-2")
    stream = await open_stream(t, session, **{"max_drafters": 0, **opening})
    one, other = [await wait_for_enlist(t, peer, session, "Q-30") for peer in peers[:2]]
    return stream, one, other


async def open_group(
    t: LiveHarness, session: Session, *peers: Peer, **opening: Any
) -> tuple[Stream, MemberHand, MemberHand]:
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
