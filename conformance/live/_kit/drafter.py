"""The mock drafter. It proposes by a style or as the case steps it, and compares ADVANCE with the target's stream."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any

import trio

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.mock import Mock
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.sessions import Model, Prefix, Session, of_contract
from conformance.verdict import Failed, Skipped
from dsdproto.registry import DetachReason, ErrorCode, Feature, Role
from dsdproto.wire.messages import Advance, Attach, Attached, Detach, Error, Propose

LIKELY_SCORE = 4
"""A quantized negative log-probability that is low enough for the leader to verify the draft token."""
ENDED = int(DetachReason.SESSION_ENDED)


@dataclass
class DraftSession:
    """One session at a mock drafter. ``session`` holds the prefix that the leader has announced."""

    peer: Peer
    channel: int
    attach: Attach
    session: Session
    credit: int
    nodes: list[Prefix] = field(default_factory=list)
    """The prefix that each draft token stands for. Number 1 comes first."""
    detached: int | None = None
    error: Error | None = None
    stepped: bool = False
    """Whether the case reads this channel itself. Each message that it sends then waits for the leader."""
    max_credit: int = field(init=False)
    """The highest flow control limit, in outstanding draft tokens, that the leader has announced."""

    def __post_init__(self) -> None:
        self.max_credit = self.credit

    @classmethod
    def of(cls, peer: Peer, channel: int, attach: Attach, target: Model, *, stepped: bool = True) -> DraftSession:
        """Start from an ATTACH, whose `committed` tokens must be the target's (clause S-17)."""
        session = of_contract(attach.session, attach.contract, target)
        peer.check_channel(channel)
        for token in attach.committed:
            if token != (right := session.say(session.tokens)):
                said = "the `committed` tokens in ATTACH differ from the target model's output"
                raise Failed("S-17", said, right, token)
            session.extend((token,))
        return cls(peer, channel, attach, session, attach.credit, stepped=stepped)

    @property
    def outstanding(self) -> int:
        root = self.session.tokens
        return sum(len(node) > len(root) and node[: len(root)] == root for node in self.nodes)

    @property
    def credit_left(self) -> int:
        """Number of further draft tokens that the leader must accept (clause D-6)."""
        return self.max_credit - self.outstanding

    def require_credit(self, nodes: int) -> None:
        """Raise Skipped if fewer than ``nodes`` of credit are left."""
        if self.credit_left < nodes:
            reason = f"the case must propose {nodes} more draft tokens, but the leader allows only {self.credit_left}"
            raise Skipped(reason)

    async def say(self, message: Any, *, wild: bool = False) -> None:
        """Send a message. ``wild`` marks it as deliberately invalid."""
        await self.peer.send(message, self.channel, wild=wild)
        if self.stepped:
            await self.receive_pending()

    async def answer(self) -> None:
        """Accept the leader's ATTACH."""
        await self.say(Attached(model=self.peer.hello.models[0].name))

    def proposal(
        self, tokens: Prefix, parents: Prefix | None = None, base: Prefix | None = None, score: int = LIKELY_SCORE
    ) -> Propose:
        """Build the next PROPOSE, and number its nodes (clause D-4). ``base`` defaults to the announced prefix."""
        base = self.session.tokens if base is None else base
        paths = [base]
        for token, parent in zip(tokens, parents or range(len(tokens))):
            paths.append((*paths[parent], token))
        self.nodes += paths[1:]
        return Propose(
            position=len(base),
            base=self.session.digest_of(base)[:16],
            tokens=tokens,
            parents=None if parents is None else bytes(parents),
            scores=bytes([score]) * len(tokens) if Feature.SCORES in self.peer.features else None,
        )

    async def propose(
        self, tokens: Prefix, parents: Prefix | None = None, base: Prefix | None = None, score: int = LIKELY_SCORE
    ) -> None:
        await self.say(self.proposal(tokens, parents, base, score))

    async def propose_at_position(self, base: Prefix, position: int, tokens: Prefix) -> None:
        """Send PROPOSE with the digest of ``base`` but a wrong position. Its tokens are numbered but invalid."""
        message = replace(self.proposal(tokens, base=base), position=position)
        self.nodes[-len(tokens) :] = [()] * len(tokens)
        await self.say(message)

    async def leave(self, last: Detach | Error) -> None:
        await self.say(last)
        self.detached = last.reason if isinstance(last, Detach) else -1

    def receive(self, message: object) -> None:
        """Follow a message of the leader."""
        self.peer.check_channel(self.channel)
        match message:
            case Advance():
                self.take(message)
            case Detach(reason=reason):
                self.detached = reason
            case Error():
                self.error = message

    def take(self, advance: Advance) -> None:
        """Follow an ADVANCE, and compare the prefix that it announces with the target's stream (clause S-17)."""
        root = self.session.tokens
        path = (*(self.nodes[advance.ref - 1] if 0 < advance.ref <= len(self.nodes) else root), *advance.tokens)
        if path[: len(root)] != root:
            raise Failed("S-17", "the verified prefix departs from the target's earlier tokens", root, path)
        for position in range(len(root), len(path)):
            if path[position] != self.session.say(path[:position]):
                said = f"the verified prefix differs from the target's token at position {position}"
                raise Failed("S-17", said, self.session.say(path[:position]), path[position])
        self.session.extend(path[len(root) :])
        if advance.credit is not None:
            self.credit = advance.credit
            self.max_credit = max(self.max_credit, advance.credit)

    async def receive_pending(self) -> None:
        """Process everything that the leader has sent so far."""
        await self.peer.alive("H-2")
        while self.peer.waiting(self.channel):
            await self._next()

    async def receive_until(self, position: float = inf) -> None:
        """Wait until the leader has announced ``position`` or closed the channel. Sends no PING (clause C-11)."""
        while self.error is None and self.detached is None and self.session.position < position:
            await self._next()

    async def _next(self) -> None:
        self.receive((await self.peer.anything(self.channel, "L-13", "DETACH")).message)

    async def refused(self, clause: str, *codes: ErrorCode) -> None:
        """Check that the leader closes this channel with one of ``codes`` and keeps the link."""
        self.peer.trial.referee.mocks.expect_error(self.peer.history, self.channel)
        with trio.move_on_after(self.peer.trial.seconds()):
            await self.receive_until()
        if self.error is None or self.error.code not in codes:
            said, wanted = "a drafter's violation is not refused with the required code", [code.name for code in codes]
            got = "no ERROR" if self.error is None else described(self.error)
            raise Failed(clause, said, " or ".join(wanted), got)
        await self.peer.alive("E-3")


Style = Callable[["MockDrafter", DraftSession], Awaitable[None]]
"""What a drafter does after ATTACH and after each ADVANCE."""


async def honest(hand: MockDrafter, seat: DraftSession) -> None:
    """A chain of what its own model says, as far as credit and stream allow."""
    session = seat.session
    end = len(session.prompt) + session.contract.max_tokens
    room = min(seat.attach.window, seat.credit - seat.outstanding, end - session.position)
    tokens: tuple[int, ...] = ()
    for _ in range(room):
        tokens = (*tokens, session.choose(session.tokens + tokens, hand.model)["token"])
    if tokens and (*session.tokens, tokens[0]) not in seat.nodes:
        await seat.propose(tokens)


async def lying(hand: MockDrafter, seat: DraftSession) -> None:
    """Only tokens that the target does not say, with the best scores."""
    session = seat.session
    if seat.credit - seat.outstanding >= 3:
        await seat.propose((*session.other(session.tokens), 4, 5))


async def silent(hand: MockDrafter, seat: DraftSession) -> None:
    """Never a word after ATTACHED."""


@dataclass
class MockDrafter(Mock):
    """A drafter that accepts every session, and steps each by its ``style``."""

    t: LiveHarness
    peer: Peer
    model: Model
    style: Style = honest
    refuse: Error | None = None
    """said in place of ATTACHED"""
    seats: list[DraftSession] = field(default_factory=list)
    errors: list[Error] = field(default_factory=list)
    change: trio.Event = field(default_factory=trio.Event)

    async def serve(self) -> None:
        async with trio.open_nursery() as nursery:
            while (opened := await self.peer.next_opening(Attach)) is not None:
                nursery.start_soon(self._session, *opened)

    async def _session(self, channel: int, attach: Attach) -> None:
        seat = DraftSession.of(self.peer, channel, attach, self.model.target, stepped=False)
        self.seats.append(seat)
        self.note()
        if self.refuse is not None:
            await self.peer.send(self.refuse, channel)
            return
        await self.peer.send(Attached(model=self.model.name), channel)
        await self.style(self, seat)
        while (arrival := await self.peer.next(channel)) is not None:
            seat.receive(arrival.message)
            if seat.error is not None:
                self.errors.append(seat.error)
            self.note()
            if isinstance(arrival.message, Detach | Error):
                return
            await self.style(self, seat)


async def mock_drafter(
    t: LiveHarness, model: Model, style: Style = honest, *, connect: dict[str, Any] | None = None, **options: Any
) -> MockDrafter:
    """A drafter of ``model`` (not its target), connected and at work."""
    peer = await t.connect(Role.DRAFTER, models=(model.offer(),), **(connect or {}))
    hand = MockDrafter(t, peer, model, style, **options)
    t.nursery.start_soon(hand.serve)
    await peer.alive("H-2")
    return hand
