"""Every role handles legal traffic that is heavy, sustained or interleaved, and enforces its limits before READY."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import product
from typing import Any

import trio

from conformance.live._kit.counters import ShortSessions
from conformance.live._kit.dimensions import TRANSITIONS, max_payload, register
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.serving import serve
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
from conformance.live._kit.register import TESTED_ROLES
from conformance.verdict import Failed, Wrong
from dsdproto.registry import ErrorCode, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire import messages as m
from dsdproto.wire.codec import encode_message
from dsdproto.wire.frames import MAX_LENGTH, encode_frame

FRAMES_PER_S = 8  # The average that clause C-11 allows.
SUSTAINED_S = 20
SUSTAINED_FRAMES = SUSTAINED_S * FRAMES_PER_S
MAX_SUSTAINED_FRAMES = 2 * FLOOD_FRAMES
"""Exhausts the largest allowance, if it refills at half the required rate."""
MAX_CATCH_UP_S = 2.0  # After a delay, this much of the missed traffic is made up for.
PROBE_RESERVE_FRAMES = 8  # What a probe's burst leaves of the allowance.
PROBE_FRAMES = 12 * FRAMES_PER_S
"""Exhausts that reserve, if the refill is short by one frame per second."""
VOLUME_BYTES = 2 * MAX_LENGTH  # Twice the largest `max_payload` that a node may announce.
CBOR_OVERHEAD_BYTES = 7
DRAFT_SESSIONS = 8
DRAFT_CREDIT = 64


async def _link(t: LiveHarness, **hello: Any) -> tuple[Peer, Callable[[], Awaitable[None]]]:
    """Return a link, and a function that runs one session of the node's role on it."""
    if t.role is not Role.CLIENT:
        sessions = ShortSessions(t)
        peer = await sessions.connect(**hello)
        return peer, partial(sessions.run, peer)
    server = await serve(t, **hello)

    async def stream() -> None:
        await server.start()
        await server.send_all()

    return server.peer, stream


async def volume(t: LiveHarness) -> None:
    """Request as many responses in one write as clause C-11 allows, and then run a session."""
    peer, run_session = await _link(t)
    await peer.raw(encode_message(0, m.StatusRequest()) * BURST_FRAMES, "a burst of STATUS_REQUEST")
    for _ in range(BURST_FRAMES):
        await peer.expect(m.Status, 0, "C-12")
    await run_session()


async def draft_volume(t: LiveHarness) -> None:
    """Ask several sessions for one PROPOSE per token. If one is lost, the next has an unknown base."""
    peer = await t.connect()
    attachments = []
    for _ in range(DRAFT_SESSIONS):
        session = await t.session(max_tokens=2 * DRAFT_CREDIT)
        attachments.append(await attach(peer, session, await t.model(), credit=0, window=1))
    for attachment in attachments:
        await attachment.advance((), credit=DRAFT_CREDIT)
    for attachment in attachments:
        await attachment.works()
    for attachment in attachments:
        await attachment.follows()


async def byte_volume(t: LiveHarness) -> None:
    """Send a burst of the largest frames that the node accepts, and then run a session."""
    peer, run_session = await _link(t)
    frame = encode_frame(GREASE_TYPE, 0, cbor.encode({1: bytes(max_payload(peer) - CBOR_OVERHEAD_BYTES)}))
    for _ in range(min(BURST_FRAMES, VOLUME_BYTES // len(frame) + 1)):
        await peer.raw(frame, "an unknown frame of the largest size")
    await peer.alive("F-2")
    await run_session()


async def _burst(peer: Peer, frames: int) -> None:
    await peer.raw(GREASE_FRAME * frames, "a burst")
    await peer.alive("C-11")


async def _sustain(peer: Peer, frames: int) -> None:
    """Send at the legal rate. Each PING is awaited, so that a stalled node never reads many frames as a burst."""
    due = trio.current_time()
    for _ in range(frames // 2):
        due = max(due + 2 / FRAMES_PER_S, trio.current_time() - MAX_CATCH_UP_S)
        await trio.sleep_until(due)
        await peer.grease()
        try:
            await peer.alive("C-11")
        except Failed as failure:
            if ErrorCode.FLOODED.name not in failure.finding.got:
                raise
            # A stall only lowers the rate, so it is no reason to repeat this long case.
            raise Wrong("C-11", "the node takes the legal rate for a flood", "PONG", failure.finding.got) from None


async def _probe(t: LiveHarness, burst: int, frames: int = 0) -> int | None:
    """On a new link, send a burst and then ``frames`` at the legal rate.

    Return how many of the latter it took to lose the link, or None if it survived. The burst is more than a node must
    accept, so neither result is a violation.
    """
    peer = await t.connect(Role.DRAFTER, name="probe")
    try:
        await _burst(peer, burst)
        await _sustain(peer, frames)
    except Failed:
        return 2 * sum(isinstance(arrival.message, m.Pong) for arrival in peer.arrivals)
    finally:
        await peer.hang_up()
    return None


async def _frames_to_exhaust(t: LiveHarness) -> int:
    """Estimate after how many frames at the legal rate the node's flood allowance runs out. Return 0 for never."""
    accepted, refused = BURST_FRAMES, FLOOD_FRAMES
    while refused - accepted > 1:
        burst = (accepted + refused) // 2
        if await _probe(t, burst) is None:
            accepted = burst
        else:
            refused = burst
    lasted = await _probe(t, accepted - PROBE_RESERVE_FRAMES, PROBE_FRAMES)
    return 0 if lasted is None else max(lasted, PROBE_RESERVE_FRAMES) * accepted // PROBE_RESERVE_FRAMES


async def sustained_rate(t: LiveHarness) -> None:
    """Keep to the legal rate for as long as the node's own allowance requires.

    An allowance may hold almost 1,000 frames, which hides a missing refill for two minutes. Other links measure it
    meanwhile, so that only a suspect node is tested for that long.
    """
    peer, run_session = await _link(t)
    await run_session()
    await _burst(peer, BURST_FRAMES)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_sustain, peer, SUSTAINED_FRAMES)
        frames = await _frames_to_exhaust(t)
    if frames:
        t.trial.note(f"the flood allowance seems to run out after about {frames} frames at the legal rate")
        await _sustain(peer, min(frames, MAX_SUSTAINED_FRAMES))


async def crossing(t: LiveHarness) -> None:
    """Put a whole session, and each kind of request, between the node's PING and its PONG."""
    interval_ms = round(2 * BEAT_MS * min(t.trial.slowness, MAX_SLOWDOWN))
    peer, run_session = await _link(t, heartbeat_ms=interval_ms)
    peer.manual = True  # Stop answering PING automatically.
    ping = await peer.expect(m.Ping, 0, "H-1", within=8 * interval_ms / 1000)
    await peer.grease()
    await run_session()
    await peer.send(m.StatusRequest())
    await peer.expect(m.Status, 0, "C-12")
    await peer.alive("H-2")
    peer.manual = False
    await peer.send(m.Pong(sequence=ping.sequence))
    await peer.alive("H-2")


async def _handshake_until(t: LiveHarness, side: str, awaited: MessageType) -> Peer:
    """Return a connection on which the node, as dialer or acceptor, waits for the suite's HELLO or READY."""
    peer = await (t.accept if side == "dialer" else t.connect)(greet=False)
    if side == "acceptor":
        await peer.meet()
    if awaited is MessageType.READY:
        await peer.say_hello()
        if side == "dialer":
            await peer.meet()
            await peer.expect(m.Ready, 0, "C-3")
    return peer


async def handshake_frame_limit(t: LiveHarness, *, side: str, awaited: MessageType) -> None:
    peer = await _handshake_until(t, side, awaited)
    header = (HANDSHAKE_PAYLOAD + 1).to_bytes(3, "big") + bytes([awaited]) + bytes(4)
    await peer.raw(header, "a header, one byte beyond the handshake's limit")
    await peer.refused(0, "F-2", ErrorCode.FRAME_TOO_LONG)


async def handshake_timeout(t: LiveHarness, *, side: str, awaited: MessageType) -> None:
    peer = await _handshake_until(t, side, awaited)
    await peer.refused(0, "C-5", ErrorCode.HANDSHAKE_TIMEOUT, within=HANDSHAKE_TIMEOUT_S + 2)


HANDSHAKE_CHECKS = (  # Columns: case name, title, clauses, check, seconds of waiting.
    ("frame-limit", "The handshake's payload limit applies", "F-2 F-3", handshake_frame_limit, 0.0),
    ("timeout", "The handshake times out", "C-5", handshake_timeout, HANDSHAKE_TIMEOUT_S),
)

_register = partial(register, TRANSITIONS, since="draft-7")
for _role in Role:
    _register(_role, "volume", "No response is lost when many are due at once", "C-12", volume)
    _register(_role, "byte-volume", "A burst of the largest frames is accepted", "F-2 C-11", byte_volume)
    _register(_role, "crossing", "Other traffic may come between PING and PONG", "H-1 H-2", crossing)
    _title = "The legal rate of unproductive frames can be sustained"
    _register(_role, "sustained-rate", _title, "C-11", sustained_rate, waits=SUSTAINED_S, timeout=360.0, revision=2)
_register(Role.DRAFTER, "draft-volume", "Many sessions propose at once", "D-10 D-7", draft_volume)
for _role, _side, _awaited in product(TESTED_ROLES, ("acceptor", "dialer"), (MessageType.HELLO, MessageType.READY)):
    for _name, _title, _clauses, _check, _waits in HANDSHAKE_CHECKS:
        _register(
            _role,
            f"{_name}-when-{_side}-awaits-{_awaited.name.lower()}",
            f"{_title} (state: the {_side} awaits {_awaited.name})",
            _clauses,
            partial(_check, side=_side, awaited=_awaited),
            needs=("peers",) if _side == "dialer" else (),
            waits=_waits,
        )
