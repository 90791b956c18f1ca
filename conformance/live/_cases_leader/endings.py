"""Leader cases for the end of a session: finish reason, last token, release of peers, and isolation of others."""

from __future__ import annotations

from dataclasses import replace

import trio

from conformance.live import hands as mocks
from conformance.live._session_helpers import (
    OVERLOADED_ERROR,
    expect_session_error,
    has_open_session,
    live_case,
    run_until_paused,
)
from conformance.live.hands import DrafterHand as MockDrafter
from conformance.live.hands import VerifierHand as MockVerifier
from conformance.live.sessions import Model, Session, make_session
from conformance.live.streams import Stream, open_stream, run_stream, solo_session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, Finish, Role
from dsdproto.wire.messages import Assign, Block, Close, Detach, Error, Release, Verdict, Verify

PROMPT = (9, 5, 9)


def _session_with_unique_last_token(t: LiveHarness, model: Model, length: int) -> tuple[Session, int]:
    """Return a session with ``length`` output tokens, and the last of them, which does not occur earlier."""
    while True:
        session = make_session(t.rng, model, prompt=PROMPT, max_tokens=length)
        *before, last = session.stream()[0]
        if last not in before and not {*before, last} & {*PROMPT}:
            return session, last


@live_case("leader/finish-first-reason", "END has the first finish reason that applies; the prompt causes none", "S-9")
async def finish_first_reason(t: LiveHarness) -> None:
    """The context is full with the third token. The prompt ends with a stop token."""
    model, max_context = t.own_model(), len(PROMPT) + 3
    await mocks.verifier(t, model, max_context=max_context)
    peer = await t.connect(Role.CLIENT)
    for max_tokens, stops in ((3, True), (4, True), (3, False), (4, False), (1, False)):
        base_session, last = _session_with_unique_last_token(t, model, 3)
        stop_tokens = tuple(sorted({*PROMPT, last} if stops else {*PROMPT}))
        contract = replace(base_session.contract, max_tokens=max_tokens, stop_tokens=stop_tokens)
        await run_stream(t, Session(base_session.id, contract, model, max_context), peer=peer)


@live_case("leader/no-stop-token", "An end-of-text token that is not in `stop_tokens` does not end the stream", "S-9")
async def no_stop_token(t: LiveHarness) -> None:
    model = replace(t.own_model(), e=40_000)  # Makes the end-of-text token (id 0) likely.
    await mocks.verifier(t, model)
    while 0 not in (session := make_session(t.rng, model, max_tokens=6)).stream()[0][:-1]:
        continue
    await run_stream(t, session)


async def _close_and_expect_end(stream: Stream) -> None:
    await stream.peer.send(Close(), stream.channel)
    end = await stream.finish()
    stream.peer.trial.expect("S-15", "END after CLOSE has the wrong finish reason", int(Finish.CLOSED), end.finish)


@live_case(
    "leader/close-in-flight", "CLOSE is answered with a VERIFY pending; silent peers are released", "S-15", "L-13"
)
async def close_in_flight(t: LiveHarness) -> None:
    """Close the session while the verifier withholds its third verdict.

    The suite's protocol checker requires RELEASE, and DETACH for the drafter that never sent ATTACHED.
    """
    await (await t.connect(Role.DRAFTER, models=(t.own_model().drafter().offer(),), name="mute")).alive("H-2")
    _, stream = await run_until_paused(t, solo_session(t), verdicts=2)
    await _close_and_expect_end(stream)


@live_case("leader/close-without-verifier", "CLOSE is answered while the session waits for a verifier", "S-15")
async def close_without_verifier(t: LiveHarness) -> None:
    mock, stream = await run_until_paused(t, solo_session(t), verdicts=2)
    await mock.peer.leave()
    await mock.peer.over("C-13")  # Wait for the connection to close.
    await _close_and_expect_end(stream)


async def _await_release(mock: MockVerifier | MockDrafter, kind: type) -> None:
    """Wait until the leader has closed all channels that it opened to this peer."""
    with trio.move_on_after(mock.t.trial.seconds()):
        while has_open_session(mock.peer):
            mock.peer.check()
            await trio.sleep(0.02)
        return
    reason = f"{mock.peer.name} is not released after the session ends"
    raise Failed("L-13", reason, kind.__name__.upper(), "nothing", timed=True)


@live_case("leader/refused-lets-go", "Drafters are detached if no verifier accepts the session", "L-13", bracket=True)
async def refusal_detaches_drafters(t: LiveHarness) -> None:
    """The only verifier refuses ASSIGN as overloaded. Afterwards, the leader must still serve a normal session."""

    async def on_assign(_: Assign) -> Error:
        await drafter.peer.alive("H-2")
        return OVERLOADED_ERROR

    drafter = await mocks.drafter(t, t.own_model().drafter(), mocks.silent)
    await mocks.verifier(t, t.own_model(), take=on_assign)
    stream = await open_stream(t, solo_session(t))
    await stream.peer.expect(Error, stream.channel, "L-3")
    await drafter.peer.alive("H-2")
    await _await_release(drafter, Detach)


@live_case(
    "leader/fault-lets-go", "A client's violation ends its session; peers that joined late are also released",
    "L-13", "L-7", bracket=True,
)  # fmt: skip
async def violation_releases_peers(t: LiveHarness) -> None:
    model = t.own_model()
    first, stream = await run_until_paused(t, solo_session(t), verdicts=1)  # The verifier pauses after one verdict.
    await first.peer.hang_up()
    second = await mocks.verifier(t, model, allowed=1)
    await second.wait_for_verify(2, "L-4")
    drafters = [await mocks.drafter(t, model.drafter(60_000, number), mocks.silent) for number in (1, 2)]
    # Deliberately invalid, so exempt from the suite's own checks.
    await stream.peer.send(Block(position=3, tokens=(4,)), stream.channel, "not allowed from a client", wild=True)
    await expect_session_error(stream, "S-1", ErrorCode.MESSAGE_UNEXPECTED)
    await _await_release(second, Release)
    for drafter in drafters:
        await _await_release(drafter, Detach)


@live_case(
    "leader/others-go-on", "Faults in other sessions on the same links do not affect a session", "L-7", bracket=True
)
async def other_sessions_continue(t: LiveHarness) -> None:
    """One node verifies and drafts for all sessions, and there is no other. Each fault gets a session of its own."""
    t.trial.referee.mocks.allow("D-4")  # The mocks violate this clause on purpose.
    model = t.own_model()
    healthy, bad_verdict, failed, bad_draft, client_lost = (solo_session(t, max_tokens=4) for _ in range(5))

    async def on_verify(
        mock: MockVerifier, channel: int, session: Session, request: Verify, correct: Verdict
    ) -> Verdict | None:
        if session.id == bad_verdict.id:
            return replace(correct, digest=bytes(16))
        if session.id == failed.id:
            await mock.peer.send(Error(code=int(ErrorCode.COMPUTE_FAILED), clause="V-8", text="it failed"), channel)
            return None
        return correct

    async def propose(mock: MockDrafter, drafts: mocks.DraftSession) -> None:
        if drafts.session.id == bad_draft.id and not drafts.nodes:
            await drafts.propose((model.v,))  # `v` is the vocabulary size.

    worker = await t.connect(Role.DRAFTER, Role.VERIFIER, models=(model.drafter().offer(), model.offer()))
    verifier, drafter = (
        MockVerifier(t, worker, model, twist=on_verify, allowed=1),
        MockDrafter(t, worker, model.drafter(), propose),
    )
    t.nursery.start_soon(verifier.serve)
    t.nursery.start_soon(drafter.serve)
    await worker.alive("H-2")
    client = await t.connect(Role.CLIENT)
    streams = [
        await open_stream(t, session, peer=client) for session in (healthy, solo_session(t), bad_verdict, failed)
    ]
    streams.append(await open_stream(t, client_lost))
    for stream in streams:
        await stream.start()
    await client.send(Block(position=3, tokens=(4,)), streams[1].channel, "not allowed from a client", wild=True)
    await streams[-1].peer.hang_up()
    await verifier.until(lambda: bool(verifier.errors), "V-6", "a verdict with a wrong digest is not refused")
    streams.insert(1, await open_stream(t, bad_draft, peer=client))
    await streams[1].start()
    await worker.alive("L-7")
    verifier.allow()
    for stream in streams[:2]:
        try:
            await stream.finish()
        except Failed as error:
            raise error.restated("L-7", "a fault in another session affects this one") from error
