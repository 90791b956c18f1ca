"""Another member of a group, for cases about a leader of the `quorum` profile: it promises, stores, votes.

It compares the leader's blocks with the target's stream.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

import trio

from conformance.live.hands import VerifierHand
from conformance.live.peer import Peer
from conformance.live.sessions import Model, Session, of_contract
from conformance.live.testee import LiveTestee
from conformance.live.voting import Surroundings
from conformance.reach.pki import Identity
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire.messages import Commit, Dismiss, Enlist, Enlisted, Error, Prepare, Vote

Prefix = tuple[int, ...]
OnEnlist = Callable[["MemberHand", Enlist, Enlisted], Awaitable[Any]]
"""(hand, request, right answer) -> what to say; None: nothing."""
OnPrepare = Callable[["MemberHand", int, Prepare, Vote], Awaitable[Any]]
"""(hand, channel, request, right answer) -> what to say; None: nothing."""


@dataclass
class MemberHand:
    """A voter of the suite. ``log``, ``label`` and ``known`` are what it holds when ENLIST comes (None: the prompt)."""

    t: Surroundings
    peer: Peer
    model: Model
    log: Prefix | None = None
    label: tuple[int, int] = (0, 0)
    known: int | None = None
    finish: int | None = None
    on_enlist: OnEnlist | None = None
    on_prepare: OnPrepare | None = None
    enlists: list[Enlist] = field(default_factory=list)
    prepares: list[Prepare] = field(default_factory=list)
    commits: list[Commit] = field(default_factory=list)
    dismissed: int | None = None
    errors: list[Error] = field(default_factory=list)
    session: Session | None = None
    current: int = 0
    """the channel of the last ENLIST"""
    change: trio.Event = field(default_factory=trio.Event)

    until = VerifierHand.until
    note = VerifierHand.note

    async def serve(self) -> None:
        async with trio.open_nursery() as nursery:
            while (opened := await self.peer.next_opening(Enlist)) is not None:
                nursery.start_soon(self.attend, *opened)

    async def attend(self, channel: int, enlist: Enlist) -> None:
        session = self.session = of_contract(enlist.session, enlist.contract, self.model)
        self.peer.check_channel(channel)
        self.enlists.append(enlist)
        self.note()
        log = self.log or session.prompt
        known = len(session.prompt) if self.known is None else self.known
        right = Enlisted(
            view=self.label[0],
            height=self.label[1],
            committed=known,
            position=len(log),
            digest=session.digest_of(log),
            tokens=log[enlist.committed :],
            finish=self.finish,
        )
        answer = await self.on_enlist(self, enlist, right) if self.on_enlist else right
        if answer is None:
            return
        await self.peer.send(answer, channel)
        if isinstance(answer, Error):
            return
        self.current = channel
        held = len(log)
        while (arrival := await self.peer.next(channel)) is not None:
            self.peer.check_channel(channel)
            if self.current != channel and not isinstance(arrival.message, Error):
                continue  # the leader has enlisted this voter again meanwhile
            match arrival.message:
                case Prepare() as prepare:
                    # The first one may repeat what the voter holds, for the vote (clause Q-33).
                    log = log[: prepare.position] + prepare.tokens
                    _expect_target_tokens(session, log, held)
                    held = len(log)
                    self.log, self.label, self.finish = log, (prepare.view, prepare.height), prepare.finish
                    self.prepares.append(prepare)
                    vote = Vote(view=prepare.view, height=prepare.height, digest=prepare.digest)
                    said = await self.on_prepare(self, channel, prepare, vote) if self.on_prepare else vote
                    if said is not None and channel in self.peer.channels.open:
                        await self.peer.send(said, channel, wild=self.on_prepare is not None)
                    self.note()
                case Commit() as commit:
                    self.commits.append(commit)
                    self.known = max(known, commit.position)
                    self.note()
                case Dismiss(reason=reason):
                    self.dismissed = reason
                    self.note()
                    return
                case Error() as error:
                    self.errors.append(error)
                    self.note()
                    return


def _expect_target_tokens(session: Session, log: Prefix, start: int) -> None:
    for position in range(start, len(log)):
        right = session.say(log[:position])
        if log[position] != right:
            said = f"the token at position {position} in PREPARE differs from the target model's output"
            raise Failed("S-17", said, right, log[position])


async def member(t: LiveTestee, model: Model, *, connect: dict[str, Any] | None = None, **options: Any) -> MemberHand:
    """A voter, connected and at work."""
    peer = await t.connect(Role.VOTER, **(connect or {}))
    hand = MemberHand(t, peer, model, **options)
    t.nursery.start_soon(hand.serve)
    await peer.alive("H-2")
    return hand


@dataclass(eq=False)
class Member:
    """A node of the suite that leads and votes. It remembers each session, also when its link is another one."""

    t: Surroundings
    model: Model
    identity: Identity
    peer: Peer = field(init=False)
    seats: dict[bytes, MemberHand] = field(default_factory=dict)
    """by session"""
    refusals: int = 0
    stale: dict[bytes, int] = field(default_factory=dict)
    """by session: up to which view it has promised another node a higher one"""

    async def link(self, *roles: Role, **hello: Any) -> None:
        roles = roles or (Role.LEADER, Role.VOTER)
        self.peer = await self.t.connect(*roles, identity=self.identity, name="member", **hello)
        self.t.nursery.start_soon(self._serve, self.peer)
        await self.peer.alive("H-2")

    async def _serve(self, peer: Peer) -> None:
        async with trio.open_nursery() as nursery:
            while (opened := await peer.next_opening(Enlist)) is not None:
                seat = self.seat(opened[1].session)
                seat.peer = peer
                nursery.start_soon(seat.attend, *opened)

    def seat(self, session: bytes) -> MemberHand:
        if session not in self.seats:
            # Whoever enlists it brings the link.
            made = MemberHand(self.t, None, self.model, on_enlist=self._enlisted, on_prepare=self._voted)
            self.seats[session] = made
        return self.seats[session]

    async def _enlisted(self, hand: MemberHand, enlist: Enlist, right: Enlisted) -> Any:
        return right if enlist.view > self.stale.get(enlist.session, -1) else self._refusal()

    async def _voted(self, hand: MemberHand, channel: int, prepare: Prepare, right: Vote) -> Any:
        return right if prepare.view > self.stale.get(hand.enlists[-1].session, -1) else self._refusal()

    def _refusal(self) -> Error:
        self.refusals += 1
        return Error(code=int(ErrorCode.VIEW_STALE), clause="Q-13", text="a higher view was promised, says the suite")
