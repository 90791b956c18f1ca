"""Edge cases of sections 9.1, 9.3 and 19: flood limits, heartbeat timeouts and the contents of ERROR."""

from __future__ import annotations

import trio

from conformance.live.cases_channels import opener as connect_opener
from conformance.live.cases_channels import opening
from conformance.live.cases_dialer import PEERS as NODE_DIALS
from conformance.live.cases_liveness import BEAT_MS, TRIES
from conformance.live.cases_liveness import MOST_SLOW as MAX_SLOWDOWN
from conformance.live.cases_liveness import quiet as connect_silent_peer
from conformance.live.every_role import link_case
from conformance.live.peer import described
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.verdict import Failed, Inconclusive
from dsdproto.registry import ErrorCode, MessageType, Role
from dsdproto.wire.codec import encode_message, encode_payload, type_of
from dsdproto.wire.messages import Error, Ping, Pong, Progress, Status, StatusRequest, Wait

BURST_FRAMES, FRAMES_PER_S, FLOOD_FRAMES = 64, 8, 1000
"""Frames that cause work without progress (clause C-11): the allowed burst, the allowed rate, and a clear flood."""
STEADY_S = 10.5
"""Test duration in seconds: beyond the handshake timeout, and enough to drain a doubled allowance with no refill."""
MAX_SILENT_INTERVALS = 5.5
"""Maximum silence in heartbeat intervals: four (clause H-3), one for a node that polls each interval, plus latency."""


# ---------------------------------------------------------------- floods and status


def _pings(count: int) -> bytes:
    return b"".join(encode_message(0, Ping(sequence=number)) for number in range(count))


@link_case(
    "flood-steady", "A burst of 64 frames, then a steady 8 per second, is accepted", "C-11", "H-3", waits=STEADY_S
)
async def flood_steady(t: LiveHarness) -> None:
    peer = await t.connect()  # Its grease frame is the first of the burst.
    await peer.raw(_pings(BURST_FRAMES - 1), f"{BURST_FRAMES - 1} PINGs")
    for _ in range(BURST_FRAMES - 1):
        await peer.expect(Pong, 0, "C-11")
    for _ in range(round(STEADY_S * FRAMES_PER_S)):
        await trio.sleep(1 / FRAMES_PER_S)
        await peer.alive("C-11")


@link_case("flood-of-a-thousand", "A burst of 1000 frames is refused with FLOODED", "C-11", "E-2", since="draft-2")
async def flood_of_a_thousand(t: LiveHarness) -> None:
    peer = await t.connect()
    await peer.raw(_pings(FLOOD_FRAMES), f"{FLOOD_FRAMES} PINGs at once")
    for _ in range(FLOOD_FRAMES):
        arrival = await peer.anything(0, "C-11", "ERROR FLOODED")
        if isinstance(arrival.message, Error):
            return t.trial.expect_code("C-11", "the ERROR code is not FLOODED", ErrorCode.FLOODED, arrival.message)
    await peer.refused(0, "C-11", ErrorCode.FLOODED)


@link_case("status-at-once", "Pipelined STATUS_REQUEST messages get one STATUS each", "C-12")
async def status_at_once(t: LiveHarness) -> None:
    peer = await t.connect()
    await peer.raw(encode_message(0, StatusRequest()) * 3, "three STATUS_REQUEST messages")
    for _ in range(3):
        await peer.expect(Status, 0, "C-12")


@link_case(
    "news-unagreed", "PROGRESS and WAIT without their feature are ignored on any channel", "C-17", since="draft-2"
)
async def progress_not_negotiated(t: LiveHarness) -> None:
    peer = await t.connect()
    for message in (Progress(place=1, computed=0), Wait(place=1, computed=0)):
        for channel in (0, 4001):
            await peer.frame(type_of(message), channel, encode_payload(message), "without its feature")
    await peer.alive("C-17")


@link_case("news-unagreed-unread", "Unnegotiated PROGRESS and WAIT are not validated", "C-17", since="draft-4")
async def progress_not_validated(t: LiveHarness) -> None:
    peer = await t.connect()
    for kind in (MessageType.PROGRESS, MessageType.WAIT):
        await peer.frame(int(kind), 0, b"\xa0", "without its feature, and without its fields")
    await peer.alive("C-17")


@link_case("extension-types-unknown", "Messages of extensions that are not in use are unknown", "C-17", since="draft-6")
async def extension_types_unknown(t: LiveHarness) -> None:
    state = ("FETCH", "HELD", "PART", "GRANT", "DONE")
    weights = ("MANIFEST_REQUEST", "MANIFEST", "RANGE_REQUEST", "RANGE")
    for name in (*state, *weights, "RENEW", "RENEWED"):
        peer = await t.connect()
        await peer.frame(int(MessageType[name]), 0, b"\xa0", f"{name} without its feature")
        if MessageType[name] % 2:
            await peer.alive("C-17")
        else:
            await peer.refused(0, "C-17", ErrorCode.MESSAGE_UNKNOWN)


# ---------------------------------------------------------------- heartbeats


async def _check_wrong_pong(t: LiveHarness) -> None:
    peer, interval_s = await connect_silent_peer(t)  # This peer does not answer PING by itself.
    ping = await peer.expect(Ping, 0, "H-1", within=8 * interval_s)
    await peer.send(Pong(sequence=ping.sequence ^ 1 << 31), remark="with the wrong sequence")
    await peer.refused(0, "H-2", ErrorCode.MESSAGE_UNEXPECTED)


@link_case(
    "ping-left-open",
    "While a PING is unanswered, any bytes keep the link alive and no second PING is sent; one PONG must match it",
    *("H-1", "H-2", "H-3"),
)
async def ping_left_open(t: LiveHarness) -> None:
    peer, interval_s = await connect_silent_peer(t)
    first = await peer.expect(Ping, 0, "H-1", within=8 * interval_s)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_check_wrong_pong, t)  # its PING is counted on its own connection
        for sequence in range(3):
            await peer.send(Ping(sequence=sequence))
            await peer.silent(0, "H-1", 1.6 * interval_s, but=(Pong,))
    if not any(isinstance(arrival.message, Pong) for arrival in peer.arrivals):
        raise Failed("H-2", "PING is not answered while the node's own PING is pending", "PONG", "nothing", timed=True)
    await peer.send(Pong(sequence=first.sequence))
    second = await peer.expect(Ping, 0, "H-1", within=8 * interval_s)
    t.trial.expect("H-1", "PING does not count up by one", (first.sequence + 1) % (1 << 32), second.sequence)
    await peer.raw(encode_message(0, Pong(sequence=second.sequence)) * 2, "PONG, twice")
    await peer.refused(0, "H-2", ErrorCode.MESSAGE_UNEXPECTED)


@link_case("silence-no-longer", "A silent peer is timed out soon after four heartbeat intervals", "H-3")
async def timeout_is_prompt(t: LiveHarness) -> None:
    delays = []
    for _ in range(TRIES):
        peer, interval_s = await connect_silent_peer(t)
        began = trio.current_time()
        await peer.expect(Ping, 0, "H-1", within=8 * interval_s)
        await peer.refused(0, "H-3", ErrorCode.HEARTBEAT_TIMEOUT, within=30 * interval_s)
        delays.append((peer.arrivals[-1].at - began) / interval_s)
        if delays[-1] <= MAX_SILENT_INTERVALS:
            return
    if t.trial.slowness > MAX_SLOWDOWN:
        raise Inconclusive(f"cannot check timing: this machine is {t.trial.slowness:.0f} times slower than when idle")
    reason = "HEARTBEAT_TIMEOUT is late in every attempt"
    raise Failed("H-3", reason, "after 4 intervals", f"{min(delays):.1f} at best", timed=True)


@link_case("dials-and-beats", "A dialer also pings a silent peer and times it out", "H-1", "H-3", needs=NODE_DIALS)
async def dialer_heartbeat(t: LiveHarness) -> None:
    peer = await t.accept(heartbeat_ms=round(BEAT_MS * min(t.trial.slowness, MAX_SLOWDOWN)), greet=False)
    peer.manual = True  # Stop answering PING automatically.
    await peer.greet()
    await peer.expect(Ping, 0, "H-1")
    await peer.refused(0, "H-3", ErrorCode.HEARTBEAT_TIMEOUT)


# ---------------------------------------------------------------- errors


@link_case("errors-tell", "ERROR names the violated clause, has a text, and points into the frame", "E-1")
async def error_contents(t: LiveHarness) -> None:
    message = (await opening(t))[1]
    for kind, channel, payload, code, clauses in (
        (MessageType.PONG, 0, encode_payload(Pong(sequence=77)), ErrorCode.MESSAGE_UNEXPECTED, ("H-2", "C-1")),
        (type_of(message), 2, encode_payload(message), ErrorCode.CHANNEL_MISUSED, ("CH-1", "C-1")),
        (MessageType.PING, 0, bytes.fromhex("a1011801"), ErrorCode.CBOR_NOT_DETERMINISTIC, ("B-4", "B-3", "B-1")),
    ):
        peer = await connect_opener(t)
        await peer.frame(int(kind), channel, payload, f"violates {clauses[0]}")
        error = await peer.refused(0, clauses[0], code)
        for ok, reason, wanted in (
            (error.clause in clauses, "names a clause that was not violated", clauses[0]),
            (error.text.strip(), "has no text", "what was wrong"),
            (error.message_type in (None, kind), "names the wrong message type", int(kind)),
            ((error.offset or 0) <= len(payload), "has an offset beyond the payload", f"0 to {len(payload)}"),
        ):
            if not ok:
                raise Failed("E-1", f"ERROR {reason}", wanted, described(error))
    peer = await t.connect(Role.DRAFTER)
    error = await peer.refused(await peer.open(message), "C-9", ErrorCode.ROLE_UNSUPPORTED)
    t.trial.expect("E-1", "the ERROR that ends a session has no text", True, bool(error.text.strip()))
