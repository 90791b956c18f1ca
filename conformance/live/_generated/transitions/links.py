"""The limits and timers of a connection hold in every state of the sessions that it carries."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Any

import trio

from conformance.live._kit.client import open_stream, resume_at, solo_session
from conformance.live._kit.dimensions import TRANSITIONS, max_payload, register
from conformance.live._kit.drafter import mock_drafter, silent
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import LAYERS_FEATURES, chain, reserve_stage
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.serving import serve, serve_resumable
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.leader.voting import make_group
from conformance.live._kit.links import (
    BEAT_MS,
    BURST_FRAMES,
    FLOOD_FRAMES,
    GREASE_FRAME,
    GREASE_TYPE,
    HANDSHAKE_PAYLOAD,
    HANDSHAKE_TIMEOUT_S,
    MAX_SLOWDOWN,
)
from conformance.live._kit.peer import Peer
from conformance.live._kit.quorum import disconnect, error_of
from conformance.live._kit.register import TESTED_ROLES
from conformance.live._kit.verifier import MockVerifier, mock_verifier
from conformance.verdict import Failed
from dsdproto.registry import DismissReason, ErrorCode, Finish, Role
from dsdproto.wire import cbor
from dsdproto.wire import messages as m
from dsdproto.wire.frames import MAX_LENGTH, encode_frame

States = AsyncGenerator[tuple[str, Peer]]
"""A generator that drives the node through its role's states, and yields each one's name and the link to test in it."""
REFILL_S = 8.0  # Seconds in which the burst allowance refills completely.
LATE_HELLO_S = 7.0  # Delay of a HELLO that is late but within the handshake timeout.


async def _client(t: LiveHarness, **hello: Any) -> States:
    server = await serve(t, **hello)  # A mock leader that has received the client's OPEN.
    yield "opening", server.peer
    await server.start()
    await server.send(1)
    yield "streaming", server.peer
    await server.send_all()
    yield "ended", server.peer


async def _resuming_client(t: LiveHarness, **hello: Any) -> States:
    server = await serve_resumable(t, **hello)
    await server.start()
    await server.interrupt()  # Drop the leader, so that the client resumes at a voter.
    yield "resuming", server.peer
    await server.start()
    yield "resumed", server.peer


async def _leader(t: LiveHarness, **hello: Any) -> States:
    model = t.own_model()
    verifier = await t.connect(Role.VERIFIER, models=(model.offer(),), **hello)
    stream = await open_stream(t, solo_session(t), **hello)
    channel, _ = await verifier.opening(m.Assign, "L-1")
    yield "assigning", verifier
    yield "opening", stream.peer
    await verifier.send(MockVerifier(t, verifier, model).assigned(), channel)
    await stream.start()
    await verifier.expect(m.Verify, channel, "L-6")
    yield "verifying", verifier
    yield "streaming", stream.peer
    drafter = await mock_drafter(t, model.drafter(), silent, connect=hello)
    yield "attached", drafter.peer
    await disconnect(verifier)
    yield "failing-over", stream.peer
    successor = await mock_verifier(t, model, connect=hello)
    await stream.finish()
    yield "ended", stream.peer
    yield "released", successor.peer


async def _drafter(t: LiveHarness, **hello: Any) -> States:
    session = await t.session()
    work = await attach(await t.connect(**hello), session, await t.model(), credit=0)
    yield "paused", work.peer
    await work.advance(session.ahead(1), credit=2)
    yield "drafting", work.peer
    await work.detach()
    yield "detached", work.peer
    work = await attach(work.peer, await t.session(), await t.model(), credit=0)
    await work.follows()  # A valid ADVANCE must be accepted, and a misplaced one refused.
    yield "refused", work.peer


async def _verifier(t: LiveHarness, **hello: Any) -> States:
    session = await t.session(max_tokens=2)
    work = await assign(await t.connect(**hello), session)
    yield "assigned", work.peer
    await work.ask()  # Run one VERIFY round and check its verdict.
    yield "idle", work.peer
    await work.ask()
    yield "ended", work.peer
    await work.release()
    yield "released", work.peer
    work = await assign(work.peer, await t.session())
    await work.peer.send(error_of(ErrorCode.COMPUTE_FAILED), work.channel)
    yield "failed", work.peer


async def _voter(t: LiveHarness, **hello: Any) -> States:
    group = await make_group(t, max_tokens=1)
    prompt = group.session.prompt
    peer = await group.link(0, **hello)
    leader = await group.lead(peer=peer)
    yield "following", peer
    reader = await resume_at(await t.connect(Role.CLIENT, **hello), group, prompt)
    await reader.started()
    yield "serving", reader.peer
    await leader.dismiss(int(DismissReason.RESIGNED))
    yield "suspecting", peer
    leader = await group.lead(3, peer=peer)
    await leader.prepare(prompt, (5,), int(Finish.LENGTH))
    await leader.commit()
    yield "ended", peer


async def _stage(t: LiveHarness, **hello: Any) -> States:
    peer = await t.connect(features=LAYERS_FEATURES, **hello)
    head = await reserve_stage(t, peer)
    await head.compute(chain([5]))
    yield "seated", peer
    await peer.send(m.Vacate(), head.channel)
    yield "vacated", peer


async def _reconnect(t: LiveHarness, **hello: Any) -> States:
    """The first link has other limits, and uses up its allowance."""
    first = await t.connect(max_payload=HANDSHAKE_PAYLOAD)
    await first.raw(GREASE_FRAME * BURST_FRAMES, "a burst")
    await disconnect(first)
    yield "reconnected", await t.connect(identity=first.identity, instance=first.hello.instance, **hello)


Enter = Callable[..., Awaitable[Peer]]
"""Takes fields of HELLO, and returns a link in the state under test."""


async def _enter(t: LiveHarness, walk: Callable[..., States], state: str, **hello: Any) -> Peer:
    async with aclosing(walk(t, **hello)) as states:
        async for name, peer in states:
            if name == state:
                await peer.alive("H-2")
                return peer
    raise LookupError(f"{walk.__name__} has no state {state}")


async def heartbeat(t: LiveHarness, enter: Enter) -> None:
    """Respond late to one PING, which restarts the timeout, and not at all to the next."""
    offered_ms = round(BEAT_MS * min(t.trial.slowness, MAX_SLOWDOWN))
    interval_s = min(offered_ms, (await t.hello()).limits.heartbeat_ms) / 1000
    peer = await enter(heartbeat_ms=offered_ms)
    peer.manual = True  # Stop answering PING automatically.
    ping = await peer.expect(m.Ping, 0, "H-1", within=8 * interval_s)
    await trio.sleep(interval_s)
    began = trio.current_time()
    await peer.send(m.Pong(sequence=ping.sequence))
    await peer.expect(m.Ping, 0, "H-1", within=8 * interval_s)
    # The interval already allows for a slow machine, and `within` would do so again.
    await peer.refused(0, "H-3", ErrorCode.HEARTBEAT_TIMEOUT, within=8 * interval_s / t.trial.slowness)
    silence_s = peer.arrivals[-1].at - began
    if silence_s < 3.5 * interval_s:
        reason = "the heartbeat timeout did not restart after a late PONG"
        raise Failed("H-3", reason, f"{4 * interval_s:g} s", f"{silence_s:.2f} s", timed=True)


async def frame_limit(t: LiveHarness, enter: Enter) -> None:
    peer = await enter()
    limit = max_payload(peer)
    padding = min(limit - 8, HANDSHAKE_PAYLOAD)
    await peer.raw(encode_frame(GREASE_TYPE, 0, cbor.encode({1: bytes(padding)})), "within the limit")
    await peer.alive("F-2")
    if limit < MAX_LENGTH:
        await peer.raw((limit + 1).to_bytes(3, "big") + GREASE_FRAME[3:8], "a header, one byte beyond the limit")
        await peer.refused(0, "F-2", ErrorCode.FRAME_TOO_LONG)


async def flood_limit(t: LiveHarness, enter: Enter) -> None:
    peer = await enter()
    await peer.raw(GREASE_FRAME * BURST_FRAMES, "a burst")
    await peer.alive("C-11")
    await peer.raw(GREASE_FRAME * FLOOD_FRAMES, "a flood")
    await peer.refused(0, "C-11", ErrorCode.FLOODED)


async def _in_state(t: LiveHarness, *, check: Callable[..., Any], walk: Callable[..., States], state: str) -> None:
    await check(t, partial(_enter, t, walk, state))


async def allowance_refills(t: LiveHarness) -> None:
    peer = await t.connect(Role.DRAFTER)
    for pause_s in (0, REFILL_S, REFILL_S):
        await trio.sleep(pause_s)
        await peer.raw(GREASE_FRAME * BURST_FRAMES, "a burst")
        await peer.alive("C-11")


async def handshake_timer(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()  # Receive the node's HELLO.
    await trio.sleep(LATE_HELLO_S)
    began = trio.current_time()
    await peer.say_hello()
    await peer.refused(0, "C-5", ErrorCode.HANDSHAKE_TIMEOUT, within=HANDSHAKE_TIMEOUT_S + 2)
    waited_s = peer.arrivals[-1].at - began
    if waited_s > HANDSHAKE_TIMEOUT_S - 1:
        wanted = f"{HANDSHAKE_TIMEOUT_S - LATE_HELLO_S:g} s after HELLO"
        raise Failed("C-5", "HELLO restarted the handshake timeout", wanted, f"{waited_s:.1f} s", timed=True)


WALKS = (  # Columns: role under test, state generator, the states that it yields.
    (Role.CLIENT, _client, "opening streaming ended"),
    (Role.CLIENT, _resuming_client, "resuming resumed"),
    (Role.LEADER, _leader, "assigning opening verifying streaming attached failing-over ended released"),
    (Role.DRAFTER, _drafter, "paused drafting detached refused"),
    (Role.VERIFIER, _verifier, "assigned idle ended released failed"),
    (Role.VOTER, _voter, "following serving suspecting ended"),
    (Role.STAGE, _stage, "seated vacated"),
    *((role, _reconnect, "reconnected") for role in Role),
)
CHECKS = (  # Columns: case name, title, clauses, check.
    ("heartbeat", "The heartbeat timeout restarts and expires", "H-3 H-1", heartbeat),
    ("frame-limit", "`max_payload` applies", "F-2 F-3", frame_limit),
    ("flood-limit", "A burst is accepted and a flood is refused", "C-11", flood_limit),
)

for _role, _walk, _states in WALKS:
    for _state in _states.split():
        for _name, _title, _clauses, _check in CHECKS:
            register(
                TRANSITIONS,
                _role,
                f"{_name}-when-{_state}",
                f"{_title} (state: {_state})",
                _clauses,
                partial(_in_state, check=_check, walk=_walk, state=_state),
                extension="quorum" if _walk is _resuming_client else "",
            )
for _role in TESTED_ROLES:
    _title = "The flood allowance refills, and the handshake timeout ends with the handshake"
    register(TRANSITIONS, _role, "allowance-refills", _title, "C-11 C-5", allowance_refills, waits=2 * REFILL_S)
    _title = "HELLO does not restart the handshake timeout"
    register(TRANSITIONS, _role, "handshake-timer", _title, "C-5", handshake_timer, waits=HANDSHAKE_TIMEOUT_S)
