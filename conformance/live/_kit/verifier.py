"""The mock verifier. It answers as TM-1 does, and a case may step it round by round or replace its answers.

It compares the leader's tokens with the target's, and fails in its own task, which ends the case.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any

import trio

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.mock import Mock
from conformance.live._kit.peer import Peer
from conformance.live._kit.sessions import NO_PROFILE, Model, Session, Walked, of_contract
from conformance.verdict import Failed
from dsdproto.registry import MAX_VERDICT, Feature, Role
from dsdproto.wire.messages import Assign, Assigned, Error, Follow, Followed, Release, Verdict, Verify

Twist = Callable[["MockVerifier", int, Session, Verify, Verdict], Awaitable[Verdict | None]]
"""(hand, channel, session, request, right answer) -> what to answer; None: nothing."""
MAX_NODES = 31
FOLLOWER_FEATURES = (1, 3, 5, int(Feature.FOLLOWERS))  # 1, 3 and 5 are TREES, SCORES and ORIGINS.
FOLLOWER_NEEDS = ("FOLLOWERS",)  # Features that the node must support.
SLOW_FORWARD_US = 500_000
"""Forward pass duration that the mock verifiers report, in microseconds."""


@dataclass
class MockVerifier(Mock):
    """A verifier on TM-1. ``twist`` may replace its answers, and ``allowed`` lets a case step it round by round."""

    t: LiveHarness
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
        right = session.walk(message.tokens, parents)
        forced: tuple[int, ...] = ()
        if self.forces and right.own is not None:
            room = MAX_VERDICT - len(right.tokens)  # with the drafts that it accepts
            right, forced = _with_more(session, right, min(self.forces, room))
        verdict = Verdict(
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
        answer = await self.twist(self, channel, session, message, verdict) if self.twist else verdict
        if answer is None:
            return False
        session.extend(right.tokens)
        await self.peer.send(answer, channel, wild=answer != verdict)
        return True


def delayed_by(seconds: float) -> Twist:
    """A verifier that takes its time, so that drafts have some too."""

    async def twist(hand: MockVerifier, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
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


async def mock_verifier(
    t: LiveHarness,
    model: Model,
    *,
    connect: dict[str, Any] | None = None,
    grammars: str | None = None,
    guesses: int | None = None,
    **options: Any,
) -> MockVerifier:
    """A verifier of ``model``, connected and at work. ``grammars``, ``guesses``: as its offer has them."""
    offer = replace(model.offer(options.get("max_context", 4096)), grammars=grammars, guesses=guesses)
    if options.get("profile") is not None:
        claimed = options["profile"]
        offer = replace(offer, profile=None if claimed == NO_PROFILE else claimed, profile_text="")
    peer = await t.connect(Role.VERIFIER, models=(offer,), **(connect or {}))
    hand = MockVerifier(t, peer, model, **options)
    t.nursery.start_soon(hand.serve)
    await peer.alive("H-2")
    return hand
