"""Sections 11, 13 and 15: what a leader does with good neighbours. The stream is always that of the target alone."""

from __future__ import annotations

from dataclasses import replace

import trio

from conformance.live import hands
from conformance.live._session_helpers import live_case
from conformance.live.hands import VerifierHand
from conformance.live.hands import delayed_by as pace
from conformance.live.sessions import NO_PROFILE, Session, make_session
from conformance.live.streams import Stream, open_stream
from conformance.live.streams import run_stream as whole
from conformance.live.streams import solo_session as solo
from conformance.live.testee import LiveTestee
from conformance.verdict import Failed, Skipped
from dsdproto.registry import ErrorCode, Finish
from dsdproto.wire.messages import Block, Close, End, Error, Verdict, Verify

# ---------------------------------------------------------------- the target alone


@live_case("leader/solo-greedy", "A solo session without drafters, temperature 0", "S-17", "S-8", "S-10", "L-6", "K-4",
           "S-7", "L-1")  # fmt: skip
async def solo_greedy(t: LiveTestee) -> None:
    hand = await hands.verifier(t, t.own_model())
    session = solo(t, temperature=0)
    await whole(t, session, max_drafters=0)
    hands.same_contract(hand.assigns[0], session)
    drafted = [request for request in hand.requests if request.tokens]
    t.trial.expect("L-6", "VERIFY with drafts although there is no drafter", [], drafted)
    await hand.until(lambda: bool(hand.released), "L-13", "no RELEASE after the end of the session")


@live_case("leader/solo-warm", "Solo sessions at several temperatures", "S-17", "S-12", "S-2", "L-6", "S-4", "K-1")
async def solo_warm(t: LiveTestee) -> None:
    await hands.verifier(t, t.own_model())
    for changes in ({"temperature": 40_000}, {"temperature": 90_000, "top_k": 2}, {"top_p": 30_000}):
        await whole(t, solo(t, **changes))


@live_case("leader/cached", "`cached` of the first VERDICT reaches the client, and none beyond the prompt", "V-26")
async def cached(t: LiveTestee) -> None:
    async def twist(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
        return replace(right, cached=claimed if request.round == 1 else 1)

    await hands.verifier(t, t.own_model(), twist=twist)
    for claimed, wanted in ((3, 3), ((1 << 32) - 1, 5)):
        end = (await whole(t, solo(t, prompt=(1, 2, 3, 4, 5)))).end
        if end is None or end.stats is None:
            raise Skipped("cannot check the session's statistics: the leader's END has no `stats`")
        t.trial.expect(
            "V-26",
            f"END has the wrong count of cached tokens (the verifier reported {claimed})",
            wanted,
            end.stats.cached,
        )


@live_case("leader/open-in-full", "OPEN is accepted with all optional fields and boundary values", "R-5", "S-17", "S-6",
           since="draft-2")  # fmt: skip
async def open_in_full(t: LiveTestee) -> None:
    model = t.own_model()
    await hands.verifier(t, model)
    for domain in (t.rng.randbytes(32), bytes(32)):
        session = solo(t, prompt=(4,), profile=model.profile, stop_tokens=(1, 2, 3), max_tokens=5, seed=(1 << 64) - 1)
        await whole(t, session, max_drafters=(1 << 16) - 1, followers=8, domain=domain)


@live_case("leader/stop-token", "A stop token ends the stream and is its last token", "S-9", "S-8", "S-10", "K-3")
async def stop_token(t: LiveTestee) -> None:
    await hands.verifier(t, t.own_model())
    plain = solo(t)
    stop = (plain.stream()[0][5],)
    session = Session(plain.id, replace(plain.contract, stop_tokens=stop), plain.model)
    await whole(t, session)


@live_case("leader/context-full", "A full context ends the stream with CONTEXT_FULL", "S-9", "TRIE-11")
async def context_full(t: LiveTestee) -> None:
    model = t.own_model()
    session = solo(t, max_tokens=100)
    room = session.position + 9
    hand = await hands.verifier(t, model, max_context=room)
    await hands.drafter(t, model.drafter())
    session.max_context = room
    stream = await whole(t, session)
    assert stream.end is not None
    t.trial.expect("S-9", "the stream has the wrong finish reason", int(Finish.CONTEXT_FULL), stream.end.finish)
    hands.same_contract(hand.assigns[0], session)


@live_case("leader/contract-unchanged", "Contract and session id are forwarded unchanged", "S-12", "S-13", "L-12")
async def contract_unchanged(t: LiveTestee) -> None:
    model = t.own_model()
    verifier = await hands.verifier(t, model, twist=pace(0.05))
    drafter = await hands.drafter(t, model.drafter())
    session = solo(t, model="", stop_tokens=(1, 2, 3), max_tokens=9, top_k=3, seed=(1 << 64) - 5)
    await whole(t, session)
    hands.same_contract(verifier.assigns[0], session)
    if not drafter.seats:
        raise Failed("L-12", "the leader did not attach a drafter with a matching vocabulary", "ATTACH", "nothing")
    hands.same_contract(drafter.seats[0].attach, session)


@live_case("leader/with-profile", "A contract with a numeric profile: OPENED names it", "S-14", "S-6", "S-16", "S-2")
async def with_profile(t: LiveTestee) -> None:
    model = t.own_model()
    await hands.verifier(t, model)
    await whole(t, solo(t, profile=model.profile))


@live_case("leader/without-profile", "A verifier that claims no profile: OPENED has 32 zero bytes", "S-14", "S-16",
           "L-5")  # fmt: skip
async def without_profile(t: LiveTestee) -> None:
    await hands.verifier(t, t.own_model(), profile=NO_PROFILE)
    stream = await whole(t, solo(t))
    assert stream.opened is not None
    t.trial.expect("S-14", "OPENED claims bit-exact output; its verifier does not", NO_PROFILE, stream.opened.profile)


@live_case("leader/two-sessions", "Concurrent sessions of two clients, and two of one client", "L-7", "S-17", "V-3")
async def two_sessions(t: LiveTestee) -> None:
    model = t.own_model()
    await hands.verifier(t, model, twist=pace(0.01))
    await hands.drafter(t, model.drafter())
    streams = [await open_stream(t, solo(t, max_tokens=20)) for _ in range(2)]
    streams.append(await open_stream(t, solo(t, max_tokens=20), peer=streams[0].peer))
    async with trio.open_nursery() as nursery:
        for stream in streams:
            nursery.start_soon(_start_and_finish, stream)


async def _start_and_finish(stream: Stream) -> None:
    await stream.start()
    await stream.finish()


# ---------------------------------------------------------------- what a peer can take


@live_case("leader/max-nodes", "VERIFY has at most max_nodes nodes; with 0, none", "V-5", "TRIE-11")
async def max_nodes(t: LiveTestee) -> None:
    for bound in (0, 2):
        model = replace(t.own_model(), v=t.site.vocabulary())
        await hands.verifier(t, model, max_nodes=bound, twist=pace(0.02))
        await hands.drafter(t, model.drafter(65_000))
        await whole(t, make_session(t.rng, model, max_tokens=20))


@live_case("leader/chains-for-the-old", "Only chains are used with a verifier and a drafter without TREES", "C-10",
           "V-5", "D-15")  # fmt: skip
async def chains_for_the_old(t: LiveTestee) -> None:
    model = t.own_model()
    await hands.verifier(t, model, twist=pace(0.02), connect={"features": (3, 5)})
    await hands.drafter(t, model.drafter(60_000, 1), connect={"features": ()})
    await hands.drafter(t, model.drafter(60_000, 2))
    await whole(t, solo(t, max_tokens=30))


@live_case("leader/origins", "BLOCK has `origins` exactly if they were requested and negotiated", "S-18", "C-10", "C-8")
async def origins(t: LiveTestee) -> None:
    model = t.own_model()
    await hands.verifier(t, model, twist=pace(0.02))
    await hands.drafter(t, model.drafter(65_000))
    for asked, features in ((True, (1, 3, 5)), (False, (1, 3, 5)), (True, (1, 3))):
        await whole(t, solo(t, max_tokens=16), origins=asked, features=features)


@live_case("leader/max-channels", "Open channels never exceed the peer's max_channels", "CH-5")
async def max_channels(t: LiveTestee) -> None:
    model = t.own_model()
    await hands.verifier(t, model, twist=pace(0.02))
    await hands.drafter(t, model.drafter(), connect={"max_channels": 1})
    streams = [await open_stream(t, solo(t, max_tokens=16)) for _ in range(3)]
    for stream in streams:
        await stream.start()
        await stream.finish()


@live_case("leader/max-payload",
           "No frame beyond the peer's max_payload: a long prompt is refused with CONTEXT_TOO_LONG", "L-11", "F-2",
           bracket=True)  # fmt: skip
async def max_payload(t: LiveTestee) -> None:
    hand = await hands.verifier(t, t.own_model(), max_context=1 << 20, connect={"max_payload": 65536})
    session = solo(t, prompt=tuple(t.rng.randrange(4, t.own_model().v) for _ in range(30_000)))
    stream = await open_stream(t, session)
    await stream.peer.refused(stream.channel, "L-11", ErrorCode.CONTEXT_TOO_LONG)
    longest = max((len(a.frame.payload) for a in hand.peer.arrivals), default=0)
    if longest > 65536:
        raise Failed("F-2", "the leader sends a payload larger than the receiver's max_payload", 65536, longest)


# ---------------------------------------------------------------- the client's part


@live_case("leader/close", "CLOSE gets END with finish CLOSED at the last block; all peers are released", "S-15",
           "S-10", "L-13")  # fmt: skip
async def close(t: LiveTestee) -> None:
    model = t.own_model()
    hand = await hands.verifier(t, model, twist=pace(0.05))
    drafter = await hands.drafter(t, model.drafter())
    stream = await open_stream(t, solo(t, max_tokens=500))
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
async def close_before_opened(t: LiveTestee) -> None:
    hold = trio.Event()

    async def take(_: object) -> None:
        await hold.wait()

    hand = await hands.verifier(t, t.own_model(), take=take)
    stream = await open_stream(t, solo(t))
    await hand.until(lambda: bool(hand.assigns), "L-1", "no ASSIGN")
    await stream.peer.send(Close(), stream.channel)
    end = await stream.peer.expect(End, stream.channel, "S-15")
    wanted = (int(Finish.CLOSED), stream.session.position, stream.session.digest)
    problem = "END of an empty stream is incorrect"
    t.trial.expect("S-15", problem, wanted, (end.finish, end.position, end.digest), fields="finish position digest")


@live_case("leader/close-crosses-end", "CLOSE that crosses END is ignored", "S-15", "CH-4")
async def close_crosses_end(t: LiveTestee) -> None:
    await hands.verifier(t, t.own_model())
    stream = await whole(t, solo(t, max_tokens=3))
    await stream.peer.send(Close(), stream.channel, wild=True)
    await stream.peer.silent(stream.channel, "CH-4", 0.1)
    await stream.peer.alive("CH-4")


@live_case("leader/client-gone", "The client's link is lost: a solo session ends, and all peers are released", "L-13",
           "L-14", "L-7")  # fmt: skip
async def client_gone(t: LiveTestee) -> None:
    model = t.own_model()
    hand = await hands.verifier(t, model, twist=pace(0.05))
    drafter = await hands.drafter(t, model.drafter())
    stream = await open_stream(t, solo(t, max_tokens=2000))
    await stream.start()
    await stream.step()
    await stream.peer.hang_up()
    await hand.until(lambda: bool(hand.released), "L-13", "no RELEASE after the client's link was lost")
    seats = drafter.seats[:1]
    await drafter.until(
        lambda: all(s.detached is not None for s in seats), "L-13", "no DETACH after the client was lost"
    )


@live_case("leader/client-gives-up", "A client's ERROR ends its session, and is not answered", "S-20", "E-6", "E-5",
           "L-13")  # fmt: skip
async def client_gives_up(t: LiveTestee) -> None:
    hand = await hands.verifier(t, t.own_model(), twist=pace(0.05))
    for count, code in enumerate((0x0122, 0x7FFE), 1):
        stream = await open_stream(t, solo(t, max_tokens=2000))
        await stream.start()
        await stream.peer.send(Error(code=code, clause="S-20", text="made up by the suite"), stream.channel)
        wanted = count
        await hand.until(lambda n=wanted: len(hand.released) >= n, "L-13", "no RELEASE after the client gave up")
        await stream.peer.alive("E-6")
        answers = [m for m in stream.peer.waiting(stream.channel) if not isinstance(m, Block)]
        t.trial.expect("E-6", "ERROR was answered", [], answers)
