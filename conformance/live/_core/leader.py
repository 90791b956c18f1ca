"""Section 15: verifiers lie, fail or are lost, and the leader finds another or reports it.

A mock verifier with `allowed=n` stalls after n verdicts, so that a case can disconnect it mid-stream.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import trio

from conformance.live._kit.client import Stream, open_stream, run_stream, solo_session
from conformance.live._kit.drafter import mock_drafter
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.lies import continued, expect_refusal, passed_on
from conformance.live._kit.mock import same_contract
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import Recovery, live_case
from conformance.live._kit.sessions import NO_PROFILE, Model, Session, flip_last_bit, make_session
from conformance.live._kit.solo import (
    OVERLOADED_ERROR,
    WATCH_S,
    expect_assigned_refused,
    expect_session_error,
    has_open_session,
    run_until_paused,
    verifier_with_response,
)
from conformance.live._kit.verifier import MockVerifier, delayed_by, mock_verifier
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire.messages import Assign, Assigned, Error, Propose, Verdict, Verify

UNEXPECTED = ErrorCode.MESSAGE_UNEXPECTED


async def _refuse_verifier_message(t: LiveHarness, row: Refusal, after: Recovery | None = None) -> None:
    async def twist(hand: MockVerifier, channel: int, session: Session, request: Verify, right: Verdict) -> Any:
        return right if request.round < 2 and not after else row.invalid(hand)

    liar, other, session = await passed_on(t, twist, after=after)
    await expect_refusal(liar, row.clause, "a message that a verifier may not send here", *row.codes)
    continued(other, session)
    await liar.peer.alive("E-3")


refusals(_refuse_verifier_message, "leader/verifier-", also="L-4 E-3 S-17", bracket=True,
         repeat=[Recovery.REASSIGNMENT, Recovery.TAKEOVER], rows=[
    Refusal("assigned-twice", "A second ASSIGNED is refused", "CH-7", lambda hand: hand.assigned(), UNEXPECTED),
    Refusal("proposes", "PROPOSE from a verifier is refused", "CH-6",
            lambda hand: Propose(position=3, base=bytes(16), tokens=(4,)), UNEXPECTED),
])  # fmt: skip


def _verifier_fails(name: str, title: str, *clauses: str, how: Callable[[MockVerifier, int], Awaitable[None]]) -> None:
    async def check(t: LiveHarness) -> None:
        async def twist(hand: MockVerifier, channel: int, session: Session, request: Verify, right: Verdict) -> Any:
            await trio.sleep(0.02)
            if request.round < 3:
                return right
            await how(hand, channel)
            return None

        _, other, session = await passed_on(t, twist, contract={"max_tokens": 14})
        continued(other, session)

    live_case(f"leader/verifier-{name}", title, *clauses, "S-17", "S-8")(check)


async def _die(hand: MockVerifier, channel: int) -> None:
    await hand.peer.hang_up()


async def _fail(hand: MockVerifier, channel: int) -> None:
    text = "the model failed, says the suite"
    await hand.peer.send(Error(code=int(ErrorCode.COMPUTE_FAILED), clause="V-8", text=text), channel)


async def _leave(hand: MockVerifier, channel: int) -> None:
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
async def verifier_lost(t: LiveHarness) -> None:
    async def twist(hand: MockVerifier, channel: int, session: Session, request: Verify, right: Verdict) -> Any:
        if request.round < 2:
            return right
        await hand.peer.hang_up()
        return None

    await mock_verifier(t, t.own_model(), twist=twist)
    await mock_drafter(t, t.own_model().drafter())  # the referee sees to it that it is let go (clause L-13)
    stream = await open_stream(t, solo_session(t))
    await stream.start()
    await stream.step()
    await stream.peer.refused(stream.channel, "L-4", ErrorCode.VERIFIER_LOST, within=30.0)


@live_case("leader/verifier-lost-links-come",
           "The timeout for finding a verifier does not restart when other links come up", "L-4", bracket=True,
           waits=10.0)  # fmt: skip
async def verifier_lost_links_come(t: LiveHarness) -> None:
    async def twist(hand: MockVerifier, channel: int, session: Session, request: Verify, right: Verdict) -> Any:
        if request.round < 2:
            return right
        await hand.peer.hang_up()
        return None

    async def come() -> None:
        while True:
            await trio.sleep(1.5)
            await t.connect(Role.DRAFTER, name="newcomer")

    await mock_verifier(t, t.own_model(), twist=twist)
    stream = await open_stream(t, solo_session(t))
    await stream.start()
    await stream.step()
    t.nursery.start_soon(come)
    await stream.peer.refused(stream.channel, "L-4", ErrorCode.VERIFIER_LOST, within=22.0)


@live_case("leader/verifier-returns", "A verifier that connects while the session waits is used", "L-4", "S-17")
async def verifier_returns(t: LiveHarness) -> None:
    async def twist(hand: MockVerifier, channel: int, session: Session, request: Verify, right: Verdict) -> Any:
        if request.round < 3:
            return right
        await hand.peer.hang_up()
        return None

    model = t.own_model()
    first = await mock_verifier(t, model, twist=twist)
    stream = await open_stream(t, solo_session(t))
    await stream.start()
    await first.peer.over("L-4")
    await trio.sleep(0.2)
    other = await mock_verifier(t, model)
    await stream.finish()
    continued(other, stream.session)


@live_case("leader/verifier-refuses", "Every verifier refuses ASSIGN: the client gets the last one's code", "L-3",
           bracket=True)  # fmt: skip
async def verifier_refuses(t: LiveHarness) -> None:
    async def take(_: object) -> Error:
        return Error(code=int(ErrorCode.OVERLOADED), clause="V-9", text="no room, says the suite")

    hand = await mock_verifier(t, t.own_model(), take=take)
    stream = await open_stream(t, solo_session(t))
    await stream.peer.refused(stream.channel, "V-9", ErrorCode.OVERLOADED)
    t.trial.expect("L-9", "the leader repeats ASSIGN to a verifier that refused it", 1, len(hand.assigns))


@live_case("leader/verifier-of-another-profile",
           "A verifier that answers with another profile than the contract's is refused", "S-6", "L-5",
           bracket=True)  # fmt: skip
async def verifier_of_another_profile(t: LiveHarness) -> None:
    model = t.own_model()

    async def take(_: object) -> Assigned:
        return Assigned(model=model.name, profile=bytes(31) + b"\7", profile_text="", max_nodes=3, max_context=4096)

    hand = await mock_verifier(t, model, take=take)
    stream = await open_stream(t, solo_session(t, profile=model.profile))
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
async def verifier_changes_profile(t: LiveHarness) -> None:
    model = t.own_model()

    async def twist(hand: MockVerifier, channel: int, session: Session, request: Verify, right: Verdict) -> Any:
        if request.round < 2:
            return right
        await hand.peer.hang_up()
        return None

    first = await mock_verifier(t, model, twist=twist)
    stream = await open_stream(t, solo_session(t))
    await stream.start()
    await first.peer.over("L-4")
    other = await mock_verifier(t, model, profile=bytes(31) + b"\7")
    await trio.sleep(0.3)
    if other.requests:
        raise Failed("L-5", "the leader fails over to a verifier with different numerics", "nothing", other.requests[0])
    await mock_verifier(t, model)
    await stream.finish()


@live_case("leader/verifiers-two", "With two verifiers a session is verified at one of them at a time", "L-10", "L-1",
           "S-17")  # fmt: skip
async def verifiers_two(t: LiveHarness) -> None:
    busy: list[str] = []

    async def twist(hand: MockVerifier, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
        if busy:
            raise Failed("L-10", "two VERIFY of one session are in flight at once", busy[0], hand.peer.name)
        busy.append(hand.peer.name)
        await trio.sleep(0.01)
        busy.clear()
        return right

    model = t.own_model()
    first, second = [await mock_verifier(t, model, twist=twist) for _ in range(2)]
    await mock_drafter(t, model.drafter(60_000))
    await run_stream(t, solo_session(t, max_tokens=30))
    if first.assigns and second.assigns:
        raise Failed("L-1", "a session is assigned to two verifiers at once", "one", "two")


# ---------------------------------------------------------------- failover

VERIFIER_WAIT_S = 10.0
"""Seconds that leaders wait for a verifier by default."""


@live_case(
    "leader/verifiers-in-turn", "Each replacement verifier gets the contract, the model name and all verified tokens",
    "L-4", "S-5", "S-12", "K-4",
)  # fmt: skip
async def verifiers_in_turn(t: LiveHarness) -> None:
    """One verifier is lost before its first verdict, the others after a few. The contract names no model."""
    session = solo_session(t, model="", profile=t.own_model().profile, max_tokens=8)
    verifier, stream = await run_until_paused(t, session, verdicts=0)
    for rounds in (2, 3, 8):
        verified = session.stream()[0][: verifier.requests[-1].position - len(session.prompt)]
        await verifier.peer.hang_up()
        verifier = await mock_verifier(t, session.model, allowed=rounds)
        await verifier.wait_for_verify(1, "L-4")
        assign = verifier.assigns[0]
        same_contract(assign, session)
        t.trial.expect("S-5", "ASSIGN does not name the model of OPENED", session.model.name, assign.model)
        t.trial.expect("L-4", "ASSIGN after failover misstates the verified tokens", verified, assign.committed)
        await verifier.wait_for_verify(min(rounds + 1, 8 - len(verified)))
    await stream.finish()


@live_case("leader/next-verifiers-fail", "A session survives verifiers that refuse ASSIGN or never answer", "L-4")
async def next_verifiers_fail(t: LiveHarness) -> None:
    model = t.own_model()
    first, stream = await run_until_paused(t, solo_session(t, max_tokens=5), verdicts=2)
    overloaded = await verifier_with_response(t, OVERLOADED_ERROR)
    await first.peer.hang_up()
    await overloaded.until(lambda: bool(overloaded.assigns), "L-4", "an available verifier gets no ASSIGN")
    unresponsive = await t.connect(Role.VERIFIER, models=(model.offer(),))
    await unresponsive.opening(Assign, "L-4")  # Wait for ASSIGN, and leave it unanswered.
    await unresponsive.hang_up()
    await mock_verifier(t, model)
    await stream.finish()


@live_case(
    "leader/verifier-lost-again", "The wait after a second verifier loss times out, even as full verifiers join",
    "L-4", bracket=True, waits=VERIFIER_WAIT_S,  # A normal session must still work afterward.
)  # fmt: skip
async def verifier_lost_again(t: LiveHarness) -> None:
    async def add_overloaded_verifiers() -> None:
        while True:
            await trio.sleep(1.5)
            await verifier_with_response(t, OVERLOADED_ERROR)

    first, stream = await run_until_paused(t, solo_session(t), verdicts=1)
    await first.peer.hang_up()
    second = await mock_verifier(t, t.own_model(), allowed=1)
    await second.wait_for_verify(2, "L-4")
    await second.peer.hang_up()
    t.nursery.start_soon(add_overloaded_verifiers)
    await expect_session_error(stream, "L-4", ErrorCode.VERIFIER_LOST, within=30.0)


@live_case(
    "leader/verifier-found-in-time", "Finding a replacement verifier cancels the session's timeout",
    "L-4", waits=VERIFIER_WAIT_S + 1,
)  # fmt: skip
async def verifier_found_in_time(t: LiveHarness) -> None:
    steps = int(VERIFIER_WAIT_S) + 1
    first, stream = await run_until_paused(t, solo_session(t, max_tokens=steps + 3), verdicts=1)
    await first.peer.hang_up()
    await trio.sleep(WATCH_S)
    second = await mock_verifier(t, t.own_model(), allowed=1)
    for _ in range(steps):
        await stream.step()
        await trio.sleep(1.0)
        second.step()
    second.allow()
    await stream.finish()


@live_case(
    "leader/one-verifier-at-a-time", "No second VERIFY while one is outstanding, even if new peers join", "L-1", "L-10"
)
async def one_verifier_at_a_time(t: LiveHarness) -> None:
    """A leader may move the session, but must then close the first verifier's channel."""
    model = t.own_model()
    first, stream = await run_until_paused(t, solo_session(t, max_tokens=6), verdicts=1)
    second = await mock_verifier(t, model, allowed=1)
    await mock_drafter(t, model.drafter(65_000))
    await trio.sleep(WATCH_S)
    moved = bool(second.requests)
    await first.peer.alive("H-2")
    if moved and has_open_session(first.peer):
        raise Failed("L-1", "two verifiers verify one session", "RELEASE to the first", second.requests[0])
    first.allow()
    second.allow()
    await stream.finish()


async def _refuse_successor(t: LiveHarness, row: Refusal) -> None:
    """A replacement verifier offers the same target, but its ASSIGNED reports another.

    The contract names no target, so the leader must compare with the first verifier's.
    """
    first, stream = await run_until_paused(t, solo_session(t, model="", max_tokens=5), verdicts=2)
    other = await verifier_with_response(t, row.invalid(t.own_model()))
    await first.peer.hang_up()
    await expect_assigned_refused(other, "L-5", ErrorCode.PROFILE_MISMATCH, *row.codes)
    await mock_verifier(t, t.own_model())
    await stream.finish()


refusals(_refuse_successor, "leader/successor-", also="S-14", rows=[
    Refusal("other-profile", "A later ASSIGNED whose profile differs from OPENED in its last bit is refused", "L-5",
            lambda model: {"profile": flip_last_bit(model.profile)}),
    Refusal("no-profile", "A later ASSIGNED that claims no profile is refused", "L-5",
            lambda model: {"profile": NO_PROFILE}),
    # S-14 prescribes this code for a different model.
    Refusal("other-model", "A later ASSIGNED with another model's name is refused", "L-5",
            lambda model: {"model": f"{model.name}0"}, ErrorCode.MODEL_UNAVAILABLE),
])  # fmt: skip


async def _connect_without_profile(t: LiveHarness, model: Model, **options: Any) -> MockVerifier:
    """Connect a verifier that sends the `profile_text` of the case's own target but claims no profile."""
    text = t.own_model().profile_text
    peer = await t.connect(Role.VERIFIER, models=(replace(model.offer(), profile=None, profile_text=text),))

    async def on_assign(_: Assign) -> object:
        return replace(verifier.assigned(), profile=NO_PROFILE, profile_text=text)

    verifier = MockVerifier(t, peer, model, take=on_assign, **options)
    t.nursery.start_soon(verifier.serve)
    await peer.alive("H-2")
    return verifier


async def _orphaned_without_profile(t: LiveHarness) -> Stream:
    """Start a stream on a verifier that claims no numeric profile, and disconnect it after two verdicts."""
    first = await _connect_without_profile(t, t.own_model(), allowed=2)
    stream = await open_stream(t, solo_session(t, model="", max_tokens=5))
    await stream.start()
    await first.wait_for_verify(3)
    await first.peer.hang_up()
    return stream


@live_case("leader/no-profile-same-name", "Without a profile, a stream fails over only to the same model name", "L-5")
async def no_profile_same_name(t: LiveHarness) -> None:
    stream = await _orphaned_without_profile(t)
    other = await _connect_without_profile(t, replace(t.own_model(), s=8))  # Another seed, so another model name.
    await trio.sleep(WATCH_S)
    if other.requests:
        raise Failed("L-5", "the leader fails over to a verifier of another model", "nothing", other.requests[0])
    await (await _connect_without_profile(t, t.own_model())).wait_for_verify(1, "L-5")
    await stream.finish()


@live_case(
    "leader/no-profile-then-one", "A stream without a profile may move to a verifier with one of the same text",
    "L-5", since="draft-4",
)  # fmt: skip
async def no_profile_then_one(t: LiveHarness) -> None:
    stream = await _orphaned_without_profile(t)
    await (await mock_verifier(t, t.own_model())).wait_for_verify(1, "L-5")
    await stream.finish()


@live_case("leader/context-of-the-successor", "CONTEXT_FULL depends on the current verifier's max_context", "S-9")
async def context_of_the_successor(t: LiveHarness) -> None:
    """A smaller context ends the stream earlier; a larger one lets it pass the first verifier's limit."""
    for before, after in ((40, 5), (4, 40)):
        session = make_session(t.rng, Model(t.site.vocabulary()), max_tokens=8)
        first, stream = await run_until_paused(t, session, verdicts=2, max_context=session.position + before)
        session.max_context = session.position + after
        await first.peer.hang_up()
        await mock_verifier(t, session.model, max_context=session.max_context)
        await stream.finish()


# ---------------------------------------------------------------- further cases


@live_case("leader/two-sessions", "Concurrent sessions of two clients, and two of one client", "L-7", "S-17", "V-3")
async def two_sessions(t: LiveHarness) -> None:
    model = t.own_model()
    await mock_verifier(t, model, twist=delayed_by(0.01))
    await mock_drafter(t, model.drafter())
    streams = [await open_stream(t, solo_session(t, max_tokens=20)) for _ in range(2)]
    streams.append(await open_stream(t, solo_session(t, max_tokens=20), peer=streams[0].peer))
    async with trio.open_nursery() as nursery:
        for stream in streams:
            nursery.start_soon(_start_and_finish, stream)


async def _start_and_finish(stream: Stream) -> None:
    await stream.start()
    await stream.finish()


@live_case("leader/max-payload",
           "No frame beyond the peer's max_payload: a long prompt is refused with CONTEXT_TOO_LONG", "L-11", "F-2",
           bracket=True)  # fmt: skip
async def max_payload(t: LiveHarness) -> None:
    hand = await mock_verifier(t, t.own_model(), max_context=1 << 20, connect={"max_payload": 65536})
    session = solo_session(t, prompt=tuple(t.rng.randrange(4, t.own_model().v) for _ in range(30_000)))
    stream = await open_stream(t, session)
    await stream.peer.refused(stream.channel, "L-11", ErrorCode.CONTEXT_TOO_LONG)
    longest = max((len(a.frame.payload) for a in hand.peer.arrivals), default=0)
    if longest > 65536:
        raise Failed("F-2", "the leader sends a payload larger than the receiver's max_payload", 65536, longest)


@live_case("leader/client-gone", "The client's link is lost: a solo session ends, and all peers are released", "L-13",
           "L-14", "L-7")  # fmt: skip
async def client_gone(t: LiveHarness) -> None:
    model = t.own_model()
    hand = await mock_verifier(t, model, twist=delayed_by(0.05))
    drafter = await mock_drafter(t, model.drafter())
    stream = await open_stream(t, solo_session(t, max_tokens=2000))
    await stream.start()
    await stream.step()
    await stream.peer.hang_up()
    await hand.until(lambda: bool(hand.released), "L-13", "no RELEASE after the client's link was lost")
    seats = drafter.seats[:1]
    await drafter.until(
        lambda: all(s.detached is not None for s in seats), "L-13", "no DETACH after the client was lost"
    )
