"""The mock voter. It answers by itself or as the case steps it, and compares PREPARE with the target's stream."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Any, cast

import trio

from conformance._formatting import name_of
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.voting import Surroundings
from conformance.live._kit.mock import Mock
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.sessions import Model, Prefix, Session, of_contract
from conformance.reach.pki import Identity
from conformance.verdict import Failed, Inconclusive
from dsdproto.registry import DismissReason, ErrorCode, Role
from dsdproto.wire.messages import Commit, Dismiss, Enlist, Enlisted, Error, Prepare, Vote

OnEnlist = Callable[["MockVoter", Enlist, Enlisted], Awaitable[Any]]
"""(hand, request, right answer) -> what to say; None: nothing."""
OnPrepare = Callable[["MockVoter", int, Prepare, Vote], Awaitable[Any]]
"""(hand, channel, request, right answer) -> what to say; None: nothing."""
VOTER_TIMEOUT_S = 1.5
"""Seconds after ENLIST beyond which a leader may time a voter out. The default timeout is 2 s (clause Q-44)."""
MAX_SUITE_DELAY_S = 1.0
"""If the suite itself stalls for more seconds than this, a timeout at the leader makes the case inconclusive."""


@dataclass(frozen=True)
class Log:
    """A voter's log. ``tokens`` and ``committed`` count from the end of the prompt."""

    view: int = 0
    height: int = 0
    tokens: tuple[int, ...] = ()
    finish: int | None = None
    committed: int = 0


@dataclass
class MockVoter(Mock):
    """A voter. :meth:`serve` answers every message, and its hooks may change the answers. Or the case steps it through
    one channel: :meth:`accept`, :meth:`report`, :meth:`expect`, :meth:`vote`.

    ``log``, ``label`` and ``known`` are what it holds when ENLIST comes (None: the prompt).
    """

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
    """the channel of the last ENLIST that :meth:`attend` has answered"""
    change: trio.Event = field(default_factory=trio.Event)
    channel: int = 0
    """The channel of the last ENLIST."""
    since: float = 0.0
    """Seconds into the test case at which the leader may have started to wait for this voter."""

    @property
    def enlist(self) -> Enlist:
        return self.enlists[-1]

    @property
    def committed(self) -> int:
        """Height of the last COMMIT."""
        return self.commits[-1].height if self.commits else 0

    async def serve(self) -> None:
        async with trio.open_nursery() as nursery:
            while (opened := await self.peer.next_opening(Enlist)) is not None:
                nursery.start_soon(self.attend, *opened)

    async def attend(self, channel: int, enlist: Enlist) -> None:
        """Answer an ENLIST, and every later message on its channel."""
        session = of_contract(enlist.session, enlist.contract, self.model)
        self.accept(channel, enlist, session)
        log, start = self.log or session.prompt, len(session.prompt)
        known = start if self.known is None else self.known
        right = self.report_of(Log(*self.label, log[start:], self.finish, known - start))
        answer = await self.on_enlist(self, enlist, right) if self.on_enlist else right
        if answer is None:
            return
        await self.peer.send(answer, channel)
        if isinstance(answer, Error):
            return
        self.current, held = channel, len(log)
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
                    vote = _vote_for(prepare)
                    said = await self.on_prepare(self, channel, prepare, vote) if self.on_prepare else vote
                    if said is not None and channel in self.peer.channels.open:
                        await self.peer.send(said, channel, wild=said != vote)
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

    def accept(self, channel: int, enlist: Enlist, session: Session) -> None:
        """Switch to the channel of this ENLIST, without answering it."""
        self.peer.check_channel(channel)
        self.channel, self.session = channel, session
        self.since, self._own_delay = self.peer.trial.elapsed, self.peer.trial.own_delay()
        self.enlists.append(enlist)
        self.note()

    def report_of(self, log: Log, **changes: Any) -> Enlisted:
        """Build the ENLISTED message that describes ``log``, with ``changes`` overriding its fields."""
        session = self.session
        assert session is not None
        all_tokens = session.prompt + log.tokens
        correct = Enlisted(
            view=log.view,
            height=log.height,
            committed=len(session.prompt) + log.committed,
            position=len(all_tokens),
            digest=session.digest_of(all_tokens),
            tokens=all_tokens[self.enlist.committed :],
            finish=log.finish,
        )
        return replace(correct, **changes)

    async def say(self, message: Any) -> None:
        """Send a message and wait until the leader has read it. Raise Inconclusive if the voter has timed out."""
        if self.channel in self.peer.channels.open:
            await self.peer.send(message, self.channel)
            await self.peer.alive("H-2")
        elif self.waited > VOTER_TIMEOUT_S:
            self._check_suite_delay()
            raise Inconclusive(f"the leader dropped {self.peer.name} after {self.waited:.1f} s, before it could answer")

    async def report(self, log: Log | None = None) -> None:
        """Answer ENLIST with this log, by default an empty one."""
        await self.say(self.report_of(log or Log()))

    async def vote(self, prepare: Prepare) -> None:
        await self.say(_vote_for(prepare))

    async def expect[M](self, kind: type[M], clause: str) -> M:
        """Return the next message, which must be a ``kind``. COMMIT messages before it are recorded and skipped."""
        while True:
            message = (await self.peer.anything(self.channel, clause, name_of(kind))).message
            self.peer.check_channel(self.channel)
            if isinstance(message, Commit):
                self.commits.append(message)
            timed_out = isinstance(message, Error) and message.code == ErrorCode.COMPUTE_FAILED
            # A leader may step down after too long without a majority (clause Q-43).
            timed_out |= isinstance(message, Dismiss) and kind is not Dismiss and self.waited > VOTER_TIMEOUT_S
            if timed_out:
                self._check_suite_delay()
            if isinstance(message, kind):
                return message
            if not isinstance(message, Commit):
                reason = f"{self.peer.name} expected {name_of(kind)} but received another message"
                raise Failed(clause, reason, name_of(kind), described(message), timed=timed_out)

    async def wait_for_prepare(self, tokens: int, clause: str) -> Prepare:
        """Return the PREPARE that extends the log to at least ``tokens`` tokens after the prompt."""
        while True:
            prepare = await self.expect(Prepare, clause)
            if prepare.position + len(prepare.tokens) >= len(self.enlist.contract.prompt) + tokens:
                return prepare

    async def wait_for_commit(self, height: int, clause: str) -> None:
        """Wait for a COMMIT of at least this height."""
        while self.committed < height:
            await self.expect(Commit, clause)

    async def expect_dismiss(self, reason: DismissReason, clause: str) -> None:
        got = (await self.expect(Dismiss, clause)).reason
        self.peer.trial.expect(clause, f"DISMISS to {self.peer.name} has the wrong reason", reason, got)

    @property
    def waited(self) -> float:
        """Seconds for which the leader may have waited for this voter."""
        return self.peer.trial.elapsed - self.since

    def _check_suite_delay(self) -> None:
        if self.waited > VOTER_TIMEOUT_S and (delay_s := self._own_delay()) > MAX_SUITE_DELAY_S:
            raise Inconclusive(
                f"the suite itself was delayed by {delay_s:.1f} s, and the leader dropped {self.peer.name}"
            )


def _vote_for(prepare: Prepare) -> Vote:
    return Vote(view=prepare.view, height=prepare.height, digest=prepare.digest)


def _expect_target_tokens(session: Session, log: Prefix, start: int) -> None:
    for position in range(start, len(log)):
        right = session.say(log[:position])
        if log[position] != right:
            said = f"the token at position {position} in PREPARE differs from the target model's output"
            raise Failed("S-17", said, right, log[position])


async def mock_voter(
    t: LiveHarness, model: Model, *, connect: dict[str, Any] | None = None, **options: Any
) -> MockVoter:
    """A voter, connected and at work."""
    peer = await t.connect(Role.VOTER, **(connect or {}))
    hand = MockVoter(t, peer, model, **options)
    t.nursery.start_soon(hand.serve)
    await peer.alive("H-2")
    return hand


@dataclass(eq=False)
class MockMember:
    """A node of the suite that leads and votes. It remembers each session, also when its link is another one."""

    t: Surroundings
    model: Model
    identity: Identity
    peer: Peer = field(init=False)
    seats: dict[bytes, MockVoter] = field(default_factory=dict)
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

    def seat(self, session: bytes) -> MockVoter:
        if session not in self.seats:
            # Whoever enlists it brings the link.
            made = MockVoter(self.t, cast(Peer, None), self.model, on_enlist=self._enlisted, on_prepare=self._voted)
            self.seats[session] = made
        return self.seats[session]

    async def _enlisted(self, hand: MockVoter, enlist: Enlist, right: Enlisted) -> Any:
        return right if enlist.view > self.stale.get(enlist.session, -1) else self._refusal()

    async def _voted(self, hand: MockVoter, channel: int, prepare: Prepare, right: Vote) -> Any:
        return right if prepare.view > self.stale.get(hand.enlists[-1].session, -1) else self._refusal()

    def _refusal(self) -> Error:
        self.refusals += 1
        return Error(code=int(ErrorCode.VIEW_STALE), clause="Q-13", text="a higher view was promised, says the suite")
