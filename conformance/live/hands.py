"""Neighbours that just do their work, for cases about a leader: verifiers and drafters. Clients: `streams`.

The referee checks the protocol's rules. Each mock compares the leader's messages with the target's own stream, and
raises :class:`~conformance.verdict.Failed` in its own task, which ends the case. ``twist`` functions let a case make
one of them lie, lag or die at the point that it is about.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any

import trio

from conformance.live.peer import Peer, described
from conformance.live.sessions import NO_PROFILE, Model, Prefix, Session, Walked, of_contract
from conformance.live.testee import LiveTestee
from conformance.verdict import Failed, Skipped
from dsdproto.registry import MAX_VERDICT, DetachReason, ErrorCode, Feature, Role
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import (
    Advance,
    Assign,
    Assigned,
    Attach,
    Attached,
    Detach,
    Error,
    Follow,
    Followed,
    Propose,
    Release,
    Verdict,
    Verify,
)

Twist = Callable[["VerifierHand", int, Session, Verify, Verdict], Awaitable[Verdict | None]]
"""(hand, channel, session, request, right answer) -> what to answer; None: nothing."""
MAX_NODES = 31
LIKELY_SCORE = 4
"""A quantized negative log-probability that is low enough for the leader to verify the draft token."""


class Mock:
    """A mock that records what it receives, so that a case can wait for it."""

    peer: Peer
    change: trio.Event

    def note(self) -> None:
        self.change.set()
        self.change = trio.Event()

    async def until(self, what: Callable[[], bool], clause: str, said: str, within: float | None = None) -> None:
        """Wait until ``what`` holds; :class:`Failed` if it does not in time. Where the node has said something that
        this mock has not come to yet, it gets as long again: that is not the node's doing."""
        for _ in range(2):
            with trio.move_on_after(self.peer.trial.seconds(within or 5.0)):
                while not what():
                    self.peer.check()
                    await self.change.wait()
                return
            if not self.peer.unread:
                break
        raise Failed(clause, said, timed=True)


@dataclass
class VerifierHand(Mock):
    """A verifier on TM-1. ``twist`` may replace its answers, and ``allowed`` lets a case step it round by round."""

    t: LiveTestee
    peer: Peer
    model: Model
    max_nodes: int = MAX_NODES
    max_context: int = 4096
    profile: bytes | None = None
    twist: Twist | None = None
    differs: bool = False
    """whether it says, as a follower, that its target would have said another token (clause V-21)"""
    forces: int = 0
    """so many more tokens of the stream it says in each VERDICT, as if a grammar left no other (clause V-22)"""
    strict: bool = True
    """Ignored, and kept for released callers: the referee checks clause V-3."""
    take: Callable[[Assign], Awaitable[Any]] | None = None
    """Called with each ASSIGN before it is answered; what it returns is sent in place of ASSIGNED, if anything."""
    assigns: list[Assign] = field(default_factory=list)
    requests: list[Verify] = field(default_factory=list)
    follows: list[Follow] = field(default_factory=list)
    released: list[int] = field(default_factory=list)
    """channels that RELEASE came on"""
    errors: list[Error] = field(default_factory=list)
    change: trio.Event = field(default_factory=trio.Event)
    allowed: float = inf
    """The last round that it answers on each channel. It withholds the next verdict until :meth:`allow`."""

    async def serve(self) -> None:
        """Takes every ASSIGN. Runs until the case ends."""
        async with trio.open_nursery() as nursery:
            while (opened := await self.peer.next_opening(Assign)) is not None:
                nursery.start_soon(self._session, *opened)

    def allow(self, rounds: float = inf) -> None:
        """Allow ``rounds`` verdicts in total on each channel; by default, all."""
        self.allowed = rounds
        self.note()

    def step(self, rounds: int = 1) -> None:
        """Allow ``rounds`` more verdicts."""
        self.allow(self.allowed + rounds)

    async def wait_for_verify(self, count: int, clause: str = "L-6") -> None:
        """Wait until ``count`` VERIFY messages have come, so that the leader has processed all earlier verdicts."""
        await self.until(lambda: len(self.requests) >= count, clause, f"{self.peer.name} gets no VERIFY number {count}")

    async def _session(self, channel: int, assign: Assign) -> None:
        self.assigns.append(assign)
        self.note()
        answer = await self.take(assign) if self.take else None
        if isinstance(answer, Error):
            await self.peer.send(answer, channel)
            return
        session = of_contract(assign.session, assign.contract, self.model, self.max_context)
        session.extend(assign.committed)
        await self.peer.send(answer or self.assigned(), channel)
        if assign.follow:
            await self.peer.send(self._followed(session), channel)
        while (arrival := await self.peer.next(channel)) is not None:
            self.peer.check_channel(channel)
            message = arrival.message
            match message:
                case Verify():
                    self.requests.append(message)
                    self.note()
                    if not await self._answer(channel, session, message, assign.logprobs):
                        return
                case Follow():
                    self._follow(session, message)
                    self.follows.append(message)
                    self.note()
                    await self.peer.send(self._followed(session), channel)
                case Release():
                    self.released.append(channel)
                    self.note()
                    return
                case Error():
                    self.errors.append(message)
                    self.note()
                    return

    def _followed(self, session: Session) -> Followed:
        return Followed(position=session.position, differs=session.position - 1 if self.differs else None)

    def assigned(self) -> Assigned:
        profile = self.model.profile if self.profile is None else self.profile
        text = self.model.profile_text if self.profile is None else ""
        return Assigned(
            model=self.model.name,
            profile=profile,
            profile_text=text,
            max_nodes=self.max_nodes,
            max_context=self.max_context,
            computed=None if len(self.assigns) % 2 else 0,
        )

    def _follow(self, session: Session, message: Follow) -> None:
        """Compare the tokens of a FOLLOW with the target's (clause S-17)."""
        for token in message.tokens:
            if token != session.say(session.tokens):
                said = f"FOLLOW differs from the target's token at position {session.position}"
                raise Failed("S-17", said, session.say(session.tokens), token)
            session.extend((token,))

    async def _answer(self, channel: int, session: Session, message: Verify, logprobs: int | None) -> bool:
        parents = None if message.parents is None else tuple(message.parents)
        right, forced = session.walk(message.tokens, parents), ()
        if self.forces and right.own is not None:
            room = MAX_VERDICT - len(right.tokens)  # with the drafts that it accepts
            right, forced = _with_more(session, right, min(self.forces, room))
        verdict: Verdict | None = Verdict(
            round=message.round,
            accepted=right.accepted,
            token=right.own,
            digest=right.digest[:16],
            margin=right.margin,
            finish=None if right.finish is None else int(right.finish),
            compute_us=100,
            rows=1 + len(message.tokens),
            queue_us=None if message.round % 2 else 7,
            forced=forced or None,
            logprobs=session.logprobs(right.tokens, logprobs),
        )
        while message.round > self.allowed:
            await self.change.wait()
        if self.twist is not None:
            verdict = await self.twist(self, channel, session, message, verdict)
            if verdict is None:
                return False
        session.extend(right.tokens)
        await self.peer.send(verdict, channel, wild=self.twist is not None)
        return True


def delayed_by(seconds: float) -> Twist:
    """A verifier that takes its time, so that drafts have some too."""

    async def twist(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
        await trio.sleep(seconds)
        return right

    return twist


def _with_more(session: Session, right: Walked, count: int) -> tuple[Walked, tuple[int, ...]]:
    """The verdict with the next tokens of the stream behind it, and these."""
    prefix = session.tokens + right.tokens
    forced: tuple[int, ...] = ()
    while len(forced) < count and session.finish_at(prefix) is None:
        forced = (*forced, session.say(prefix))
        prefix = (*prefix, forced[-1])
    more = replace(
        right, tokens=right.tokens + forced, finish=session.finish_at(prefix), digest=session.digest_of(prefix)
    )
    return more, forced


async def verifier(
    t: LiveTestee,
    model: Model,
    *,
    connect: dict[str, Any] | None = None,
    grammars: str | None = None,
    guesses: int | None = None,
    **options: Any,
) -> VerifierHand:
    """A verifier of ``model``, connected and at work. ``grammars``, ``guesses``: as its offer has them."""
    offer = replace(model.offer(options.get("max_context", 4096)), grammars=grammars, guesses=guesses)
    if options.get("profile") is not None:
        claimed = options["profile"]
        offer = replace(offer, profile=None if claimed == NO_PROFILE else claimed, profile_text="")
    peer = await t.connect(Role.VERIFIER, models=(offer,), **(connect or {}))
    hand = VerifierHand(t, peer, model, **options)
    t.nursery.start_soon(hand.serve)
    await peer.alive("H-2")
    return hand


# ---------------------------------------------------------------- drafter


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


Style = Callable[["DrafterHand", DraftSession], Awaitable[None]]
"""What a drafter does after ATTACH and after each ADVANCE."""


async def honest(hand: DrafterHand, seat: DraftSession) -> None:
    """A chain of what its own model says, as far as credit and stream allow."""
    session = seat.session
    end = len(session.prompt) + session.contract.max_tokens
    room = min(seat.attach.window, seat.credit - seat.outstanding, end - session.position)
    tokens: tuple[int, ...] = ()
    for _ in range(room):
        tokens = (*tokens, session.choose(session.tokens + tokens, hand.model)["token"])
    if tokens and (*session.tokens, tokens[0]) not in seat.nodes:
        await seat.propose(tokens)


async def lying(hand: DrafterHand, seat: DraftSession) -> None:
    """Only tokens that the target does not say, with the best scores."""
    session = seat.session
    if seat.credit - seat.outstanding >= 3:
        await seat.propose((*session.other(session.tokens), 4, 5))


async def silent(hand: DrafterHand, seat: DraftSession) -> None:
    """Never a word after ATTACHED."""


@dataclass
class DrafterHand(Mock):
    """A drafter that accepts every session, and steps each by its ``style``."""

    t: LiveTestee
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


async def drafter(
    t: LiveTestee, model: Model, style: Style = honest, *, connect: dict[str, Any] | None = None, **options: Any
) -> DrafterHand:
    """A drafter of ``model`` (not its target), connected and at work."""
    peer = await t.connect(Role.DRAFTER, models=(model.offer(),), **(connect or {}))
    hand = DrafterHand(t, peer, model, style, **options)
    t.nursery.start_soon(hand.serve)
    await peer.alive("H-2")
    return hand


def same_contract(assign: Assign | Attach, session: Session) -> None:
    """The contract is handed on unchanged (clause S-12)."""
    if encode_payload(assign.contract) != session.contract_bytes:
        raise Failed("S-12", "the leader altered the contract", session.contract_bytes, encode_payload(assign.contract))
    if assign.session != session.id:
        raise Failed("S-13", "the leader altered the client's session id", session.id, assign.session)


ENDED = int(DetachReason.SESSION_ENDED)
