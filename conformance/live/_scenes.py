"""What cases about a leader's sessions share: a verifier that stops where a case wants it, and neighbours by hand."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import trio

from conformance.case import CheckFunction, Rung, case
from conformance.live import hands
from conformance.live.hands import VerifierHand
from conformance.live.peer import Peer, described
from conformance.live.sessions import Session
from conformance.live.streams import Stream, open_stream
from conformance.live.testee import LiveTestee
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire.messages import Assign, Assigned, Attach, Block, Detach, Error, Release, Verdict, Verify

NO_ROOM = Error(code=int(ErrorCode.OVERLOADED), clause="V-9", text="no room, says the suite")
MOMENT = 0.2
"""Seconds in which a leader does what it must not do, if it does. A slower one gets away; none fails for it."""


def live_case(case_id: str, title: str, *clauses: str, **more: Any) -> Callable[[CheckFunction], CheckFunction]:
    """A case of rung 3 for the role that its id begins with."""
    role = Role[case_id.partition("/")[0].upper()]
    return case(case_id, title, clauses=clauses, rung=Rung.LIVE, role=role, **more)


def last_bit(digest: bytes) -> bytes:
    """The digest with its last bit turned: whoever compares short forms takes it for the same."""
    return digest[:-1] + bytes((digest[-1] ^ 1,))


@dataclass
class Brake:
    """A verifier's twist: it answers so many rounds of each channel, and keeps the next verdict back."""

    rounds: float
    _moved: trio.Event = field(default_factory=trio.Event)

    async def __call__(
        self, hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict
    ) -> Verdict:
        while request.round > self.rounds:
            await self._moved.wait()
        return right

    def let(self, rounds: float = float("inf")) -> None:
        """So many more are answered."""
        self.rounds += rounds
        self._moved.set()
        self._moved = trio.Event()


async def asked(hand: VerifierHand, count: int, clause: str = "L-6") -> None:
    """Waits for the verifier's VERIFY of that number."""
    await hand.until(lambda: len(hand.requests) >= count, clause, f"{hand.peer.name} gets no VERIFY number {count}")


async def under_way(t: LiveTestee, session: Session, brake: Brake, **options: Any) -> tuple[VerifierHand, Stream]:
    """A session whose verifier has the VERIFY at which ``brake`` stops it. ``options``: of that verifier."""
    hand = await hands.verifier(t, session.model, twist=brake, **options)
    stream = await open_stream(t, session)
    await stream.start()
    await asked(hand, int(brake.rounds) + 1)
    return hand, stream


async def answering(t: LiveTestee, answer: Error | dict[str, Any], **options: Any) -> VerifierHand:
    """A verifier that offers the case's own model, and answers ASSIGN with an ERROR or with other fields."""

    async def take(_: Assign) -> Error | Assigned:
        return answer if isinstance(answer, Error) else replace(hand.assigned(), **answer)

    hand = await hands.verifier(t, t.own_model(), take=take, **options)
    return hand


async def turned_down(hand: VerifierHand, clause: str, *codes: ErrorCode) -> None:
    """The verifier's ASSIGNED is refused with one of these codes."""
    await hand.until(lambda: bool(hand.errors or hand.requests), clause, "ASSIGNED of another target is not refused")
    wanted = " or ".join(code.name for code in codes)
    if hand.requests:
        raise Failed(clause, "a verifier that answered with another target is asked to verify", wanted, "VERIFY")
    if hand.errors[0].code not in codes:
        raise Failed(clause, "ASSIGNED of another target is refused with another code", wanted, hand.errors[0])


def engaged(peer: Peer) -> bool:
    """Whether the leader has given this peer a session, and not let go of it since."""
    opened = {each.frame.channel for each in peer.arrivals if isinstance(each.message, Assign | Attach)}
    closed = {each.frame.channel for each in peer.arrivals if isinstance(each.message, Release | Detach | Error)}
    return bool(opened - closed)


def shun(t: LiveTestee, peer: Peer, clause: str, why: str, kinds: tuple[type, ...] = (Assign, Attach)) -> None:
    """The case fails as soon as ``peer`` is given a session."""

    async def watch() -> None:
        if (opened := await peer.next_opening(*kinds)) is not None:
            raise Failed(clause, f"{peer.name} is given a session, though {why}", "nothing", described(opened[1]))

    t.nursery.start_soon(watch)


async def broken_off(stream: Stream, clause: str, code: ErrorCode, within: float | None = None) -> None:
    """Behind whatever blocks are on their way the session ends with this ERROR."""
    with trio.move_on_after(stream.peer.trial.seconds(within or 5.0)):
        while (arrival := await stream.peer.next(stream.channel)) is not None:
            if not isinstance(arrival.message, Block):
                stream.peer.put_back(arrival)
                break
        await stream.peer.refused(stream.channel, clause, code)
        return
    raise Failed(clause, "the session does not end", code.name, "nothing", timed=True)
