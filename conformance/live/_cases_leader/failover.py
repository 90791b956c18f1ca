"""Leader cases for verifier failover: what each verifier receives, which may continue, and how long a leader waits.

A mock verifier with `allowed=n` stalls after n verdicts, so that a case can disconnect it mid-stream.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import trio

from conformance.live import hands as mocks
from conformance.live._refusal_tables import Refusal, refusals
from conformance.live._session_helpers import (
    OVERLOADED_ERROR,
    WATCH_S,
    expect_assigned_refused,
    expect_session_error,
    flip_last_bit,
    has_open_session,
    live_case,
    run_until_paused,
    verifier_with_response,
)
from conformance.live.hands import VerifierHand as MockVerifier
from conformance.live.sessions import NO_PROFILE, Model, make_session
from conformance.live.streams import Stream, open_stream, solo_session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire.messages import Assign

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
        verifier = await mocks.verifier(t, session.model, allowed=rounds)
        await verifier.wait_for_verify(1, "L-4")
        assign = verifier.assigns[0]
        mocks.same_contract(assign, session)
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
    await mocks.verifier(t, model)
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
    second = await mocks.verifier(t, t.own_model(), allowed=1)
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
    second = await mocks.verifier(t, t.own_model(), allowed=1)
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
    second = await mocks.verifier(t, model, allowed=1)
    await mocks.drafter(t, model.drafter(65_000))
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
    await mocks.verifier(t, t.own_model())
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
    await (await mocks.verifier(t, t.own_model())).wait_for_verify(1, "L-5")
    await stream.finish()


@live_case("leader/context-of-the-successor", "CONTEXT_FULL depends on the current verifier's max_context", "S-9")
async def context_of_the_successor(t: LiveHarness) -> None:
    """A smaller context ends the stream earlier; a larger one lets it pass the first verifier's limit."""
    for before, after in ((40, 5), (4, 40)):
        session = make_session(t.rng, Model(t.site.vocabulary()), max_tokens=8)
        first, stream = await run_until_paused(t, session, verdicts=2, max_context=session.position + before)
        session.max_context = session.position + after
        await first.peer.hang_up()
        await mocks.verifier(t, session.model, max_context=session.max_context)
        await stream.finish()
