"""For cases that lead a leader of `quorum` step by step: each verdict and each vote comes when the case says so."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from conformance.case import CheckFunction, Rung, case
from conformance.live import hands
from conformance.live.peer import Peer, described
from conformance.live.sessions import Session
from conformance.live.streams import Stream, open_stream
from conformance.live.testee import LiveTestee
from conformance.live.voting import Group
from conformance.verdict import Failed, Inconclusive
from conformance.wording import name_of
from dsdproto.registry import DismissReason, ErrorCode, Feature, Role
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Commit, Dismiss, Enlist, Enlisted, Error, Goodbye, Prepare, Verdict, Verify, Vote

M = TypeVar("M")

BOTH = (Role.LEADER, Role.VOTER)
ANOTHER_PROFILE = bytes(31) + b"\7"
A_WHILE = 0.15
"""Seconds in which a node that is going to do something too early has done it."""
KEPT_WAITING = 1.5
"""Seconds after ENLIST from which on a leader may be tired of a voter: its patience is 2 s by default (clause Q-44)."""
OWN_DELAY = 1.0
"""Seconds of measured delay in the suite itself from which a leader's timeout is blamed on the suite."""


def group_case(role: Role, name: str, title: str, *clauses: str, **more: Any) -> Callable[[CheckFunction], Any]:
    """A case of rung 3 that connects voters to a leader. Such cases wait for each other."""
    name = f"{role.name.lower()}/{name}"
    return case(name, title, clauses=clauses, rung=Rung.LIVE, role=role, timeout=180.0, serial="voters", **more)


def error_of(code: int) -> Error:
    return Error(code=int(code), clause="E-3", text="says the suite")


async def part(peer: Peer) -> None:
    """Leave, and wait until the testee has taken note of it."""
    await peer.send(Goodbye(reason=0), grease=False)
    await peer.over("C-13")
    await peer.hang_up()


async def together(peer: Peer, *said: tuple[int, Any]) -> None:
    """Messages with their channels in one piece, so that no time passes between them."""
    for channel, message in said:
        peer.judge.said(channel, message)
    await peer.raw(b"".join(encode_message(*each) for each in said), "in one piece")


@dataclass
class AnyGroup(Group):
    """A group of any size and order."""

    members: bytes

    @property
    def ids(self) -> bytes:
        return self.members


@dataclass
class Rounds:
    """A verifier that answers only as many rounds as the case allows."""

    allowed: int = 0
    hand: hands.VerifierHand = field(init=False)

    @classmethod
    async def connect(cls, t: LiveTestee, **options: Any) -> Rounds:
        made = cls()
        made.hand = await hands.verifier(t, t.own_model(), twist=made._held, **options)
        return made

    async def _held(self, hand: hands.VerifierHand, channel: int, _: Session, asked: Verify, right: Verdict) -> Verdict:
        while asked.round > self.allowed:
            await hand.change.wait()
        return right

    def allow(self, rounds: int) -> None:
        """So many in all."""
        self.allowed = rounds
        self.hand.note()

    async def asked(self, rounds: int, clause: str) -> None:
        """VERIFY of this round has come, so the leader has taken the verdicts before it."""
        await self.hand.until(lambda: len(self.hand.requests) >= rounds, clause, f"no VERIFY of round {rounds}")


@dataclass(frozen=True)
class Log:
    """What a voter holds. ``tokens`` and ``committed`` count from the end of the prompt."""

    view: int = 0
    height: int = 0
    tokens: tuple[int, ...] = ()
    finish: int | None = None
    committed: int = 0


@dataclass
class Asked:
    """A voter of the suite that the testee has sent ENLIST."""

    peer: Peer
    channel: int
    enlist: Enlist
    session: Session
    since: float
    """since when the leader may have waited for it, in the trial's seconds"""
    committed: int = 0
    """height of the last COMMIT"""

    def __post_init__(self) -> None:
        self._own_delay = self.peer.trial.own_delay()

    def report_of(self, log: Log, **changes: Any) -> Enlisted:
        whole = self.session.prompt + log.tokens
        right = Enlisted(
            view=log.view,
            height=log.height,
            committed=len(self.session.prompt) + log.committed,
            position=len(whole),
            digest=self.session.digest_of(whole),
            tokens=whole[self.enlist.committed :],
            finish=log.finish,
        )
        return replace(right, **changes)

    async def say(self, message: Any) -> None:
        """Returns when the testee has read it. Raises Inconclusive where it comes too late."""
        if self.channel in self.peer.channels.open:
            await self.peer.send(message, self.channel)
            await self.peer.alive("H-2")
        elif self.waited > KEPT_WAITING:
            self._check_own_pace()
            raise Inconclusive(f"the leader dropped {self.peer.name} after {self.waited:.1f} s, before it could answer")

    async def report(self, log: Log | None = None) -> None:
        await self.say(self.report_of(log or Log()))

    async def vote(self, prepare: Prepare) -> None:
        await self.say(Vote(view=prepare.view, height=prepare.height, digest=prepare.digest))

    async def hears(self, kind: type[M], clause: str) -> M:
        """The next message, which must be a ``kind``. A COMMIT may come in between."""
        while True:
            message = (await self.peer.anything(self.channel, clause, name_of(kind))).message
            if isinstance(message, Commit):
                self.committed = message.height
            tired = isinstance(message, Error) and message.code == ErrorCode.COMPUTE_FAILED
            # A leader that has had no majority for its resignation time resigns by right (clause Q-43).
            tired |= isinstance(message, Dismiss) and kind is not Dismiss and self.waited > KEPT_WAITING
            if tired:
                self._check_own_pace()
            if isinstance(message, kind):
                return message
            if not isinstance(message, Commit):
                said = f"{self.peer.name} waits for {name_of(kind)}, and something else came"
                raise Failed(clause, said, name_of(kind), described(message), timed=tired)

    async def proposed(self, tokens: int, clause: str) -> Prepare:
        """The PREPARE that brings the log to so many tokens behind the prompt."""
        while True:
            prepare = await self.hears(Prepare, clause)
            if prepare.position + len(prepare.tokens) >= len(self.session.prompt) + tokens:
                return prepare

    async def told(self, height: int, clause: str) -> None:
        """COMMIT up to this height."""
        while self.committed < height:
            await self.hears(Commit, clause)

    async def dismissed(self, reason: DismissReason, clause: str) -> None:
        got = (await self.hears(Dismiss, clause)).reason
        self.peer.trial.expect(clause, f"{self.peer.name} is dismissed for another reason", reason, got)

    @property
    def waited(self) -> float:
        """Seconds for which the leader may have waited for this voter."""
        return self.peer.trial.elapsed - self.since

    def _check_own_pace(self) -> None:
        if self.waited > KEPT_WAITING and (lost := self._own_delay()) > OWN_DELAY:
            raise Inconclusive(f"the suite itself was delayed by {lost:.1f} s, and the leader dropped {self.peer.name}")


async def asked(peer: Peer, session: Session, clause: str, *, within: float | None = None) -> Asked:
    """ENLIST of this session comes."""
    channel, enlist = await peer.opening(Enlist, clause, lambda each: each.session == session.id, within=within)
    return Asked(peer, channel, enlist, session, peer.trial.elapsed)


async def voters_only_here(t: LiveTestee) -> None:
    """The testee leads and votes, and no other case connects a voter before this one has ended."""
    for role in BOTH:
        await t.need_role(role)
    await t.keep("voters")


async def followers(t: LiveTestee, count: int) -> int | None:
    """So many, for a testee that has the extension. Any other may take the field for an unknown one (clause R-1)."""
    return count if Feature.FOLLOWERS in (await t.hello()).features else None


async def founding(t: LiveTestee, session: Session, *peers: Peer, **opening: Any) -> tuple[Stream, Asked, Asked]:
    """OPEN, and the two other voters, which have not answered yet. ``peers``: these two, if they are connected."""
    peers = peers or (await t.connect(Role.VOTER), await t.connect(Role.VOTER))
    for peer in peers:
        await peer.alive("H-2")
    stream = await open_stream(t, session, **{"max_drafters": 0, **opening})
    return stream, await asked(peers[0], session, "Q-30"), await asked(peers[1], session, "Q-30")


async def founded(t: LiveTestee, session: Session, *peers: Peer, **opening: Any) -> tuple[Stream, Asked, Asked]:
    """As :func:`founding`, up to OPENED."""
    stream, one, other = await founding(t, session, *peers, **opening)
    await one.report()
    await other.report()
    await stream.start()
    return stream, one, other


async def delivered(stream: Stream, tokens: int) -> None:
    """The client reads so many tokens in all."""
    while len(stream.session.committed) < tokens and stream.end is None:
        await stream.step()
