"""Section 11 at a leader: a stream from OPENED to END, and what follows its end."""

from __future__ import annotations

from dataclasses import replace

import trio

from conformance.live._kit.client import Stream, open_stream, run_stream, solo_session
from conformance.live._kit.drafter import DraftSession, MockDrafter, mock_drafter, silent
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.hello import FEATURES
from conformance.live._kit.mock import same_contract
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import NO_PROFILE, Model, Session, make_session
from conformance.live._kit.solo import (
    OVERLOADED_ERROR,
    WATCH_S,
    expect_session_error,
    has_open_session,
    run_until_paused,
)
from conformance.live._kit.verifier import MockVerifier, delayed_by, mock_verifier
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, Feature, Finish, Role
from dsdproto.wire.messages import (
    Assign,
    Block,
    Capacity,
    Close,
    Detach,
    End,
    Error,
    Progress,
    Release,
    Verdict,
    Verify,
    Wait,
)

# ---------------------------------------------------------------- the target alone


@live_case("leader/solo-greedy", "A solo session without drafters, temperature 0", "S-17", "S-8", "S-10", "L-6", "K-4",
           "S-7", "L-1")  # fmt: skip
async def solo_greedy(t: LiveHarness) -> None:
    hand = await mock_verifier(t, t.own_model())
    session = solo_session(t, temperature=0)
    await run_stream(t, session, max_drafters=0)
    same_contract(hand.assigns[0], session)
    drafted = [request for request in hand.requests if request.tokens]
    t.trial.expect("L-6", "VERIFY with drafts although there is no drafter", [], drafted)
    await hand.until(lambda: bool(hand.released), "L-13", "no RELEASE after the end of the session")


@live_case("leader/solo-warm", "Solo sessions at several temperatures", "S-17", "S-12", "S-2", "L-6", "S-4", "K-1")
async def solo_warm(t: LiveHarness) -> None:
    await mock_verifier(t, t.own_model())
    for changes in ({"temperature": 40_000}, {"temperature": 90_000, "top_k": 2}, {"top_p": 30_000}):
        await run_stream(t, solo_session(t, **changes))


@live_case("leader/open-in-full", "OPEN is accepted with all optional fields and boundary values", "R-5", "S-17", "S-6",
           since="draft-2")  # fmt: skip
async def open_in_full(t: LiveHarness) -> None:
    model = t.own_model()
    await mock_verifier(t, model)
    for domain in (t.rng.randbytes(32), bytes(32)):
        session = solo_session(
            t, prompt=(4,), profile=model.profile, stop_tokens=(1, 2, 3), max_tokens=5, seed=(1 << 64) - 1
        )
        await run_stream(t, session, max_drafters=(1 << 16) - 1, followers=8, domain=domain)


@live_case("leader/stop-token", "A stop token ends the stream and is its last token", "S-9", "S-8", "S-10", "K-3")
async def stop_token(t: LiveHarness) -> None:
    await mock_verifier(t, t.own_model())
    plain = solo_session(t)
    stop = (plain.stream()[0][5],)
    session = Session(plain.id, replace(plain.contract, stop_tokens=stop), plain.model)
    await run_stream(t, session)


@live_case("leader/context-full", "A full context ends the stream with CONTEXT_FULL", "S-9", "TRIE-11")
async def context_full(t: LiveHarness) -> None:
    model = t.own_model()
    session = solo_session(t, max_tokens=100)
    room = session.position + 9
    hand = await mock_verifier(t, model, max_context=room)
    await mock_drafter(t, model.drafter())
    session.max_context = room
    stream = await run_stream(t, session)
    assert stream.end is not None
    t.trial.expect("S-9", "the stream has the wrong finish reason", int(Finish.CONTEXT_FULL), stream.end.finish)
    same_contract(hand.assigns[0], session)


@live_case("leader/contract-unchanged", "Contract and session id are forwarded unchanged", "S-12", "S-13", "L-12")
async def contract_unchanged(t: LiveHarness) -> None:
    model = t.own_model()
    verifier = await mock_verifier(t, model, twist=delayed_by(0.05))
    drafter = await mock_drafter(t, model.drafter())
    session = solo_session(t, model="", stop_tokens=(1, 2, 3), max_tokens=9, top_k=3, seed=(1 << 64) - 5)
    await run_stream(t, session)
    same_contract(verifier.assigns[0], session)
    if not drafter.seats:
        raise Failed("L-12", "the leader did not attach a drafter with a matching vocabulary", "ATTACH", "nothing")
    same_contract(drafter.seats[0].attach, session)


@live_case("leader/with-profile", "A contract with a numeric profile: OPENED names it", "S-14", "S-6", "S-16", "S-2")
async def with_profile(t: LiveHarness) -> None:
    model = t.own_model()
    await mock_verifier(t, model)
    await run_stream(t, solo_session(t, profile=model.profile))


@live_case("leader/without-profile", "A verifier that claims no profile: OPENED has 32 zero bytes", "S-14", "S-16",
           "L-5")  # fmt: skip
async def without_profile(t: LiveHarness) -> None:
    await mock_verifier(t, t.own_model(), profile=NO_PROFILE)
    stream = await run_stream(t, solo_session(t))
    assert stream.opened is not None
    t.trial.expect("S-14", "OPENED claims bit-exact output; its verifier does not", NO_PROFILE, stream.opened.profile)


@live_case("leader/chains-for-the-old", "Only chains are used with a verifier and a drafter without TREES", "C-10",
           "V-5", "D-15")  # fmt: skip
async def chains_for_the_old(t: LiveHarness) -> None:
    model = t.own_model()
    await mock_verifier(t, model, twist=delayed_by(0.02), connect={"features": (3, 5)})
    await mock_drafter(t, model.drafter(60_000, 1), connect={"features": ()})
    await mock_drafter(t, model.drafter(45_000, 2))  # It often disagrees with the first, so that the trie branches.
    await run_stream(t, solo_session(t, max_tokens=60))


@live_case("leader/origins", "BLOCK has `origins` exactly if they were requested and negotiated", "S-18", "C-10", "C-8")
async def origins(t: LiveHarness) -> None:
    model = t.own_model()
    await mock_verifier(t, model, twist=delayed_by(0.02))
    await mock_drafter(t, model.drafter(65_000))
    for asked, features in ((True, (1, 3, 5)), (False, (1, 3, 5)), (True, (1, 3))):
        await run_stream(t, solo_session(t, max_tokens=16), origins=asked, features=features)


@live_case("leader/max-channels", "Open channels never exceed the peer's max_channels", "CH-5")
async def max_channels(t: LiveHarness) -> None:
    model = t.own_model()
    await mock_verifier(t, model, twist=delayed_by(0.02))
    await mock_drafter(t, model.drafter(), connect={"max_channels": 1})
    streams = [await open_stream(t, solo_session(t, max_tokens=16)) for _ in range(3)]
    for stream in streams:
        await stream.start()
        await stream.finish()


# ---------------------------------------------------------------- the client's part


@live_case("leader/close", "CLOSE gets END with finish CLOSED at the last block; all peers are released", "S-15",
           "S-10", "L-13")  # fmt: skip
async def close(t: LiveHarness) -> None:
    model = t.own_model()
    hand = await mock_verifier(t, model, twist=delayed_by(0.05))
    drafter = await mock_drafter(t, model.drafter())
    stream = await open_stream(t, solo_session(t, max_tokens=500))
    await stream.start()
    await stream.step()
    await stream.peer.send(Close(), stream.channel)
    end = await stream.finish()
    t.trial.expect("S-15", "END after CLOSE has the wrong finish reason", int(Finish.CLOSED), end.finish)
    await hand.until(lambda: bool(hand.released), "L-13", "no RELEASE after CLOSE")
    if drafter.seats:
        seat = drafter.seats[0]
        await drafter.until(lambda: seat.detached is not None, "L-13", "no DETACH after CLOSE")


@live_case("leader/close-before-opened", "CLOSE before OPENED: an empty stream", "S-15", "S-10", "L-13")
async def close_before_opened(t: LiveHarness) -> None:
    hold = trio.Event()

    async def take(_: object) -> None:
        await hold.wait()

    hand = await mock_verifier(t, t.own_model(), take=take)
    stream = await open_stream(t, solo_session(t))
    await hand.until(lambda: bool(hand.assigns), "L-1", "no ASSIGN")
    await stream.peer.send(Close(), stream.channel)
    end = await stream.peer.expect(End, stream.channel, "S-15")
    wanted = (int(Finish.CLOSED), stream.session.position, stream.session.digest)
    problem = "END of an empty stream is incorrect"
    t.trial.expect("S-15", problem, wanted, (end.finish, end.position, end.digest), fields="finish position digest")


@live_case("leader/close-crosses-end", "CLOSE that crosses END is ignored", "S-15", "CH-4")
async def close_crosses_end(t: LiveHarness) -> None:
    await mock_verifier(t, t.own_model())
    stream = await run_stream(t, solo_session(t, max_tokens=3))
    await stream.peer.send(Close(), stream.channel, wild=True)
    await stream.peer.silent(stream.channel, "CH-4", 0.1)
    await stream.peer.alive("CH-4")


@live_case("leader/client-gives-up", "A client's ERROR ends its session, and is not answered", "S-20", "E-6", "E-5",
           "L-13")  # fmt: skip
async def client_gives_up(t: LiveHarness) -> None:
    hand = await mock_verifier(t, t.own_model(), twist=delayed_by(0.05))
    for count, code in enumerate((0x0122, 0x7FFE), 1):
        stream = await open_stream(t, solo_session(t, max_tokens=2000))
        await stream.start()
        await stream.peer.send(Error(code=code, clause="S-20", text="made up by the suite"), stream.channel)
        wanted = count
        await hand.until(
            lambda n=wanted: len(hand.released) >= n,  # type: ignore[misc]
            "L-13",
            "no RELEASE after the client gave up",
        )
        await stream.peer.alive("E-6")
        answers = [m for m in stream.peer.waiting(stream.channel) if not isinstance(m, Block)]
        t.trial.expect("E-6", "ERROR was answered", [], answers)


# ---------------------------------------------------------------- the end of a session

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
    await mock_verifier(t, model, max_context=max_context)
    peer = await t.connect(Role.CLIENT)
    for max_tokens, stops in ((3, True), (4, True), (3, False), (4, False), (1, False)):
        base_session, last = _session_with_unique_last_token(t, model, 3)
        stop_tokens = tuple(sorted({*PROMPT, last} if stops else {*PROMPT}))
        contract = replace(base_session.contract, max_tokens=max_tokens, stop_tokens=stop_tokens)
        await run_stream(t, Session(base_session.id, contract, model, max_context), peer=peer)


@live_case("leader/no-stop-token", "An end-of-text token that is not in `stop_tokens` does not end the stream", "S-9")
async def no_stop_token(t: LiveHarness) -> None:
    model = replace(t.own_model(), e=40_000)  # Makes the end-of-text token (id 0) likely.
    await mock_verifier(t, model)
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
    await trio.sleep(WATCH_S)  # No message shows that the leader has noticed, and CLOSE could overtake the loss.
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

    drafter = await mock_drafter(t, t.own_model().drafter(), silent)
    await mock_verifier(t, t.own_model(), take=on_assign)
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
    second = await mock_verifier(t, model, allowed=1)
    await second.wait_for_verify(2, "L-4")
    drafters = [await mock_drafter(t, model.drafter(60_000, number), silent) for number in (1, 2)]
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

    async def propose(mock: MockDrafter, drafts: DraftSession) -> None:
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


# ---------------------------------------------------------------- progress and draining


@live_case("leader/progress-forwarded", "PROGRESS is forwarded as WAIT", "S-21", needs=("PROGRESS",), since="draft-6")
async def progress_forwarded(t: LiveHarness) -> None:
    features = (*FEATURES, int(Feature.PROGRESS))
    # The mock verifier withholds all verdicts, so the client keeps waiting.
    verifier = await mock_verifier(t, t.own_model(), allowed=0, connect={"features": features})
    stream = await open_stream(t, solo_session(t), features=features)
    await verifier.wait_for_verify(1)
    (channel,) = verifier.peer.channels.open
    await verifier.peer.send(Progress(place=0, computed=1), channel)
    # The client must get a WAIT with the same queue position and prefill progress.
    await stream.peer.opening(Wait, "S-21", lambda wait: (wait.place, wait.computed) == (0, 1))


@live_case(
    "leader/verifier-drains",
    "A verifier without FOLLOWERS drains: the stream is exact, whether or not the session moves",
    "S-17",
    "C-15",
    since="draft-6",
)
async def verifier_drains(t: LiveHarness) -> None:
    draining, stream = await run_until_paused(t, solo_session(t), verdicts=2)
    await mock_verifier(t, t.own_model())
    # It announces that it has no free capacity and will shut down within 30 s.
    await draining.peer.send(Capacity(role=int(Role.VERIFIER), sessions=1, room=0, leaving_ms=30_000))
    draining.allow()
    await stream.finish()
