"""Frames that take longer than the heartbeat timeout to arrive. Every byte is a sign of life (H-3)."""

from __future__ import annotations

from typing import Any

from conformance.live.cases_channels import opening as opening_message
from conformance.live.cases_liveness import BEAT_MS as HEARTBEAT_MS
from conformance.live.cases_liveness import MOST_SLOW as MAX_SLOWDOWN
from conformance.live.cases_liveness import quiet as connect_silent_peer
from conformance.live.every_role import every_role
from conformance.live.peer import Peer
from conformance.live.serving import serve_over
from conformance.live.testee import LiveTestee as LiveHarness
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire.codec import encode_payload, type_of
from dsdproto.wire.frames import encode_frame
from dsdproto.wire.messages import Ping, Pong

PADDING = {65: bytes(60_000)}
"""An unknown odd key (R-1) that nearly fills the smallest legal max_payload."""
DURATION_INTERVALS = 7
"""Heartbeat intervals per frame: four until the timeout, and a margin for nodes that check only once per interval."""
# Byte offsets at which a frame is split into separate writes.
PAYLOAD_SPLITS = range(2000, 60_000, 2000)
HEADER_SPLITS = range(1, 8)


def _large_frame(message: Any, channel: int = 0) -> bytes:
    return encode_frame(type_of(message), channel, encode_payload(message, PADDING))


async def _connect(t: LiveHarness, role: Role) -> Peer:
    return await t.connect(role, heartbeat_ms=round(HEARTBEAT_MS * min(t.trial.slowness, MAX_SLOWDOWN)))


async def _send_slowly(peer: Peer, message: Any, channel: int, offsets: range) -> None:
    """Send a padded frame in parts, with pauses that add up to more than the heartbeat timeout."""
    assert peer.their is not None  # The node's HELLO.
    interval_s = min(peer.hello.limits.heartbeat_ms, peer.their.limits.heartbeat_ms) / 1000
    pause_s = DURATION_INTERVALS * interval_s / len(offsets)
    peer.judge.said(channel, message)  # Raw writes bypass channel tracking, so record the message.
    await peer.raw(_large_frame(message, channel), "sent slowly", cuts=offsets, pause_s=pause_s)


@every_role("slow-payload", "A large frame that arrives steadily keeps the link alive", "H-3", since="draft-6")
async def slow_payload(t: LiveHarness) -> None:
    if t.role is Role.CLIENT:
        peer = await _connect(t, Role.LEADER)
        server = await serve_over(t, peer)
        await _send_slowly(peer, server.opened_of(), server.channel, PAYLOAD_SPLITS)
    else:
        role, message = await opening_message(t)
        peer = await _connect(t, role)
        channel = peer.channel()
        await _send_slowly(peer, message, channel, PAYLOAD_SPLITS)
        await peer.anything(channel, "H-3", "a response")
    await peer.alive("H-3")


@every_role("slow-header", "A header that arrives steadily keeps the link alive", "H-3", since="draft-6")
async def slow_header(t: LiveHarness) -> None:
    peer = await _connect(t, t.usual_role)
    await _send_slowly(peer, Ping(sequence=1), 0, HEADER_SPLITS)
    await peer.expect(Pong, 0, "H-3")


@every_role("stalled-frame", "A peer that goes silent within a frame is timed out", "H-3", "H-1", since="draft-6")
async def stalled_frame(t: LiveHarness) -> None:
    peer, interval_s = await connect_silent_peer(t)
    await peer.raw(_large_frame(Ping(sequence=1))[:-1], "without its last byte")
    await peer.expect(Ping, 0, "H-1", within=8 * interval_s)
    await peer.refused(0, "H-3", ErrorCode.HEARTBEAT_TIMEOUT, within=30 * interval_s)
