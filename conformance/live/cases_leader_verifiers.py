"""Verifiers that lie, fail or are lost: a leader finds another, or says so; the stream is the target's all the same."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import trio

from conformance.live import hands
from conformance.live._leader_recovery import recover
from conformance.live._recovery import Recovery
from conformance.live._refusal_tables import Refusal, refusals
from conformance.live._session_helpers import live_case
from conformance.live.hands import VerifierHand
from conformance.live.sessions import Model, Session
from conformance.live.streams import open_stream
from conformance.live.streams import run_stream as whole
from conformance.live.streams import solo_session as solo
from conformance.live.testee import LiveTestee
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import (
    Assigned,
    Error,
    Offers,
    Propose,
    Verdict,
    Verify,
)

VERDICT = ErrorCode.VERDICT_INVALID
UNEXPECTED = ErrorCode.MESSAGE_UNEXPECTED


async def _passed_on(
    t: LiveTestee,
    twist: hands.Twist,
    *,
    contract: dict[str, Any] | None = None,
    hello: dict[str, Any] | None = None,
    grammars: str | None = None,
    logprobs: int | None = None,
    after: Recovery | None = None,
    **how: Any,
) -> tuple[VerifierHand, VerifierHand, Session]:
    """A session that begins at a verifier with this ``twist`` and is read to its end, where a good one is there as
    well, though later: (the first, the other, the session). ``hello``: of all three neighbours."""
    model, hello = t.own_model(), hello or {}
    if after:
        at = await recover(t, after, twist, contract=contract, hello=hello, grammars=grammars, logprobs=logprobs)
        other = await hands.verifier(t, model, connect={"name": "good-verifier", **hello}, grammars=grammars)
        at.verifier.allow()
        await at.read_to_end()
        return at.verifier, other, at.session
    first = await hands.verifier(
        t, model, twist=twist, connect={"name": "bad-verifier", **hello}, grammars=grammars, **how
    )
    stream = await open_stream(t, solo(t, **(contract or {})), logprobs=logprobs, **hello)
    await first.until(lambda: bool(first.assigns), "L-1", "no ASSIGN")
    other = await hands.verifier(t, model, connect={"name": "good-verifier", **hello}, grammars=grammars)
    await stream.start()
    await stream.finish()
    return first, other, stream.session


async def _told(liar: VerifierHand, clause: str, what: str, *codes: ErrorCode) -> None:
    """It was refused with one of these codes."""
    await liar.until(lambda: bool(liar.errors), clause, f"{what} was not refused")
    if liar.errors[0].code not in codes:
        wanted = " or ".join(code.name for code in codes)
        raise Failed(clause, f"{what} is refused with the wrong code", wanted, liar.errors[0])


async def refuse_verdict(t: LiveTestee, row: Refusal, after: Recovery | None = None, **scene: Any) -> None:
    """The liar answers wrong in its second round. It is told so, and a second verifier brings the stream to its end.

    :param scene: see :func:`_passed_on`.
    """
    async def twist(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
        await trio.sleep(0.02)
        if request.round < 2 and not after:
            return right
        return row.invalid(right, session, request)

    liar, other, session = await _passed_on(t, twist, after=after, **scene)
    await _told(liar, row.clause, "a verdict that contradicts itself", *row.codes)
    _continued(other, session)


def _continued(other: VerifierHand, session: Session) -> None:
    """The second verifier was given the verified tokens (clause L-4)."""
    if not other.assigns:
        raise Failed("L-4", "the session was not assigned to the other verifier", "ASSIGN", "nothing")
    committed = other.assigns[0].committed
    if committed != tuple(session.committed[: len(committed)]):
        raise Failed("L-4", "ASSIGN's `committed` differs from the verified tokens", session.committed, committed)


refusals(refuse_verdict, "leader/verdict-", also="L-4 L-9 S-17", bracket=True,
         repeat=[Recovery.REASSIGNMENT, Recovery.TAKEOVER], rows=[
    Refusal("digest", "A verdict with a wrong digest is refused", "V-6", lambda v, s, r: replace(v, digest=bytes(16)),
            VERDICT),
    Refusal("accepted", "A verdict that accepts a node that was not in VERIFY is refused", "V-6",
            lambda v, s, r: replace(v, accepted=200), VERDICT),
    Refusal("outside", "A verdict with a token outside the vocabulary is refused", "V-6",
            lambda v, s, r: replace(v, token=s.model.v, digest=s.digest_of((*s.tokens, s.model.v))[:16]), VERDICT),
    Refusal("ends-too-early", "A verdict that ends the stream for no reason is refused", "V-6 S-9",
            lambda v, s, r: replace(v, finish=2), VERDICT),
    Refusal("of-another-round", "A verdict for the wrong round is refused", "V-2",
            lambda v, s, r: replace(v, round=r.round + 1), VERDICT),
    Refusal("of-the-round-before", "A verdict that is replayed is refused", "V-2",
            lambda v, s, r: replace(v, round=r.round - 1), VERDICT),
    Refusal("says-nothing", "A verdict without tokens is refused", "V-6",
            lambda v, s, r: replace(v, accepted=0, token=None, finish=0, digest=s.short), VERDICT),
])  # fmt: skip


async def _refuse_verifier_message(t: LiveTestee, row: Refusal, after: Recovery | None = None) -> None:
    async def twist(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Any:
        return right if request.round < 2 and not after else row.invalid(hand)

    liar, other, session = await _passed_on(t, twist, after=after)
    await _told(liar, row.clause, "a message that a verifier may not send here", *row.codes)
    _continued(other, session)
    await liar.peer.alive("E-3")


refusals(_refuse_verifier_message, "leader/verifier-", also="L-4 E-3 S-17", bracket=True,
         repeat=[Recovery.REASSIGNMENT, Recovery.TAKEOVER], rows=[
    Refusal("assigned-twice", "A second ASSIGNED is refused", "CH-7", lambda hand: hand.assigned(), UNEXPECTED),
    Refusal("proposes", "PROPOSE from a verifier is refused", "CH-6",
            lambda hand: Propose(position=3, base=bytes(16), tokens=(4,)), UNEXPECTED),
])  # fmt: skip


@live_case("leader/verdict-unasked", "An unsolicited VERDICT is refused", "V-1", "L-4", "S-17", bracket=True)
async def verdict_unasked(t: LiveTestee) -> None:
    async def twist(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
        await trio.sleep(0.02)
        if request.round == 2:
            await hand.peer.send(right, channel, "sent twice", wild=True)
        return right

    liar, _, _ = await _passed_on(t, twist)
    await _told(liar, "V-1", "a VERDICT that repeats the one before", VERDICT, UNEXPECTED)


def _verifier_fails(name: str, title: str, *clauses: str, how: Callable[[VerifierHand, int], Awaitable[None]]) -> None:
    async def check(t: LiveTestee) -> None:
        async def twist(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Any:
            await trio.sleep(0.02)
            if request.round < 3:
                return right
            await how(hand, channel)
            return None

        _, other, session = await _passed_on(t, twist, contract={"max_tokens": 14})
        _continued(other, session)

    live_case(f"leader/verifier-{name}", title, *clauses, "S-17", "S-8")(check)


async def _die(hand: VerifierHand, channel: int) -> None:
    await hand.peer.hang_up()


async def _fail(hand: VerifierHand, channel: int) -> None:
    text = "the model failed, says the suite"
    await hand.peer.send(Error(code=int(ErrorCode.COMPUTE_FAILED), clause="V-8", text=text), channel)


async def _leave(hand: VerifierHand, channel: int) -> None:
    await hand.peer.leave()


_verifier_fails(
    "dies",
    "A verifier dies: another one continues the session from the same position",
    "L-4",
    "L-7",
    how=_die,
)
_verifier_fails("fails", "A verifier's model fails: another one continues the session", "L-4", "L-9", how=_fail)
_verifier_fails("leaves", "A verifier sends GOODBYE: another one continues the session", "L-4", "C-13", how=_leave)


@live_case("leader/verifier-lost", "The last verifier is lost: VERIFIER_LOST in time, never an END", "L-4", "E-4",
           "L-13", bracket=True, waits=10.0)  # fmt: skip
async def verifier_lost(t: LiveTestee) -> None:
    async def twist(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Any:
        if request.round < 2:
            return right
        await hand.peer.hang_up()
        return None

    await hands.verifier(t, t.own_model(), twist=twist)
    await hands.drafter(t, t.own_model().drafter())  # the referee sees to it that it is let go (clause L-13)
    stream = await open_stream(t, solo(t))
    await stream.start()
    await stream.step()
    await stream.peer.refused(stream.channel, "L-4", ErrorCode.VERIFIER_LOST, within=30.0)


@live_case("leader/verifier-lost-links-come",
           "The timeout for finding a verifier does not restart when other links come up", "L-4", bracket=True,
           waits=10.0)  # fmt: skip
async def verifier_lost_links_come(t: LiveTestee) -> None:
    async def twist(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Any:
        if request.round < 2:
            return right
        await hand.peer.hang_up()
        return None

    async def come() -> None:
        while True:
            await trio.sleep(1.5)
            await t.connect(Role.DRAFTER, name="newcomer")

    await hands.verifier(t, t.own_model(), twist=twist)
    stream = await open_stream(t, solo(t))
    await stream.start()
    await stream.step()
    t.nursery.start_soon(come)
    await stream.peer.refused(stream.channel, "L-4", ErrorCode.VERIFIER_LOST, within=22.0)


@live_case("leader/verifier-returns", "A verifier that connects while the session waits is used", "L-4", "S-17")
async def verifier_returns(t: LiveTestee) -> None:
    async def twist(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Any:
        if request.round < 3:
            return right
        await hand.peer.hang_up()
        return None

    model = t.own_model()
    first = await hands.verifier(t, model, twist=twist)
    stream = await open_stream(t, solo(t))
    await stream.start()
    await first.peer.over("L-4")
    await trio.sleep(0.2)
    other = await hands.verifier(t, model)
    await stream.finish()
    _continued(other, stream.session)


@live_case("leader/verifier-refuses", "Every verifier refuses ASSIGN: the client gets the last one's code", "L-3",
           bracket=True)  # fmt: skip
async def verifier_refuses(t: LiveTestee) -> None:
    async def take(_: object) -> Error:
        return Error(code=int(ErrorCode.OVERLOADED), clause="V-9", text="no room, says the suite")

    hand = await hands.verifier(t, t.own_model(), take=take)
    stream = await open_stream(t, solo(t))
    await stream.peer.refused(stream.channel, "V-9", ErrorCode.OVERLOADED)
    t.trial.expect("L-9", "the leader repeats ASSIGN to a verifier that refused it", 1, len(hand.assigns))


@live_case("leader/verifier-of-another-profile",
           "A verifier that answers with another profile than the contract's is refused", "S-6", "L-5",
           bracket=True)  # fmt: skip
async def verifier_of_another_profile(t: LiveTestee) -> None:
    model = t.own_model()

    async def take(_: object) -> Assigned:
        return Assigned(model=model.name, profile=bytes(31) + b"\7", profile_text="", max_nodes=3, max_context=4096)

    hand = await hands.verifier(t, model, take=take)
    stream = await open_stream(t, solo(t, profile=model.profile))
    await hand.until(lambda: bool(hand.errors), "S-6", "ASSIGNED with another numeric profile was not refused")
    t.trial.expect_code(
        "S-6",
        "the leader refuses a verifier's mismatched numeric profile (weights and kernels) with the wrong ERROR code",
        ErrorCode.PROFILE_MISMATCH,
        hand.errors[0],
    )
    await stream.peer.expect(Error, stream.channel, "L-3")


@live_case("leader/verifier-changes-profile", "After OPENED, no verifier with another profile continues the stream",
           "L-5", "S-14", "L-4")  # fmt: skip
async def verifier_changes_profile(t: LiveTestee) -> None:
    model = t.own_model()

    async def twist(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Any:
        if request.round < 2:
            return right
        await hand.peer.hang_up()
        return None

    first = await hands.verifier(t, model, twist=twist)
    stream = await open_stream(t, solo(t))
    await stream.start()
    await first.peer.over("L-4")
    other = await hands.verifier(t, model, profile=bytes(31) + b"\7")
    await trio.sleep(0.3)
    if other.requests:
        raise Failed("L-5", "the leader fails over to a verifier with different numerics", "nothing", other.requests[0])
    await hands.verifier(t, model)
    await stream.finish()


@live_case("leader/verifier-times-lie", "False durations and rows in a verdict change no token", "V-13", "S-17")
async def verifier_times_lie(t: LiveTestee) -> None:
    async def twist(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
        await trio.sleep(0.01)
        most = (1 << 32) - 1
        lies = {"compute_us": t.rng.choice((None, 0, most)), "rows": t.rng.choice((None, 0, most)), "queue_us": most}
        return replace(right, **lies)  # type: ignore[arg-type]

    model = t.own_model()
    await hands.verifier(t, model, twist=twist)
    await hands.drafter(t, model.drafter(60_000))
    await whole(t, solo(t, max_tokens=40))


@live_case("leader/verifiers-two", "With two verifiers a session is verified at one of them at a time", "L-10", "L-1",
           "S-17")  # fmt: skip
async def verifiers_two(t: LiveTestee) -> None:
    busy: list[str] = []

    async def twist(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
        if busy:
            raise Failed("L-10", "two VERIFY of one session are in flight at once", busy[0], hand.peer.name)
        busy.append(hand.peer.name)
        await trio.sleep(0.01)
        busy.clear()
        return right

    model = t.own_model()
    first, second = [await hands.verifier(t, model, twist=twist) for _ in range(2)]
    await hands.drafter(t, model.drafter(60_000))
    await whole(t, solo(t, max_tokens=30))
    if first.assigns and second.assigns:
        raise Failed("L-1", "a session is assigned to two verifiers at once", "one", "two")


@live_case("leader/offers-later", "A connected verifier may offer a target later", "C-18", "L-1", "S-17",
           needs=("LAYERS",))  # fmt: skip
async def offers_later(t: LiveTestee) -> None:
    """Its HELLO had another model."""
    hello = {"features": (1, 3, 5, int(Feature.LAYERS))}
    hand = await hands.verifier(t, Model(t.site.vocabulary()), connect=hello)
    hand.model = t.own_model()
    offer = hand.model.offer(hand.max_context)
    others = replace(offer, role=int(Role.STAGE), layers=(4, 6), digests=bytes(64), slots=100)
    await hand.peer.send(Offers(models=(others, offer)))
    await hand.peer.alive("C-18")
    await whole(t, solo(t, max_tokens=12))
