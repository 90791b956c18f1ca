"""Sections 9.1 and 9.3: heartbeats, floods, status, and how connections end."""

from __future__ import annotations

from typing import Any

import trio

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.serving import serve_over
from conformance.live._kit.links import BEAT_MS, MAX_SLOWDOWN, connect_silent_peer, opening_message
from conformance.live._kit.peer import Peer
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import NODE_DIALS, every_role, link_case
from conformance.verdict import Failed, Inconclusive
from dsdproto.registry import GREASE_TYPES, ErrorCode, MessageType, Role
from dsdproto.wire.codec import encode_message, encode_payload, type_of
from dsdproto.wire.frames import encode_frame
from dsdproto.wire.messages import Error, Goodbye, Ping, Pong, Progress, Status, StatusRequest, Wait

LEAST_MS, MOST_WAITED_MS = 50, 10_000
"""The shortest interval that there is, and the longest own one of a testee that is waited for."""
AT_ONCE = 0.25
"""Seconds; clause H-2 has 0.1, on a network where a frame needs none."""


@every_role("ping-pong", "PING is answered at once with PONG of the same sequence", "H-2")
async def ping_pong(t: LiveHarness) -> None:
    peer = await t.connect()
    for sequence in (0, 1, (1 << 32) - 1, t.rng.randrange(1 << 32)):
        await peer.send(Ping(sequence=sequence))
        pong = await peer.expect(Pong, 0, "H-2")
        t.trial.expect("H-2", "PONG has the wrong sequence", sequence, pong.sequence)


@every_role("pong-at-once", "PONG is not delayed: the fastest of several is immediate", "H-2", since="draft-2")
async def pong_at_once(t: LiveHarness) -> None:
    """The quickest: what a busy machine adds to some of them says nothing."""
    peer = await t.connect()
    took = []
    for _ in range(12):
        began = t.trial.elapsed
        await peer.alive("H-2")
        took.append(t.trial.elapsed - began)
        if took[-1] <= AT_ONCE:
            return
    if t.trial.slowness > MAX_SLOWDOWN:
        raise Inconclusive(f"cannot check timing: this machine is {t.trial.slowness:.0f} times slower than when idle")
    raise Failed("H-2", "every PONG is too late", f"within {AT_ONCE:g} s", f"{min(took):.2f} s at best", timed=True)


@every_role("pong-unasked", "An unsolicited PONG is refused", "H-2", bracket=True)
async def pong_unasked(t: LiveHarness) -> None:
    peer = await t.connect()
    peer.closes = False
    await peer.send(Pong(sequence=77), remark="answers nothing")
    await peer.refused(0, "H-2", ErrorCode.MESSAGE_UNEXPECTED)


@every_role(
    "ping-after-interval",
    "PING is sent after one interval of silence, and not repeated until it is answered",
    "H-1",
    "C-8",
)
async def ping_after_interval(t: LiveHarness) -> None:
    peer, beat = await connect_silent_peer(t)
    began = t.trial.elapsed
    first = await peer.expect(Ping, 0, "H-1", within=8 * beat)
    took = t.trial.elapsed - began
    if took < beat * 0.5:
        said = "PING came before one heartbeat interval of silence was over"
        raise Failed("H-1", said, f"{beat:g} s", f"{took:.2f} s", timed=True)
    await peer.silent(0, "H-1", beat * 1.5)
    await peer.send(Pong(sequence=first.sequence), grease=False)
    second = await peer.expect(Ping, 0, "H-1", within=8 * beat)
    wanted = (first.sequence + 1) % (1 << 32)
    t.trial.expect("H-1", "the sequence of PING does not count up by one", wanted, second.sequence)


TRIES = 3
"""The quickest of so many counts where something may come late on a busy machine."""
FAR = 8
"""How many times one interval is the other: they cannot be mistaken for each other."""


@every_role(
    "ping-by-the-lower-interval",
    "The lower of the two heartbeat intervals applies, whichever side announced it",
    "C-8",
    "H-1",
    waits=10.0,
    timeout=90.0,
)
async def lower_interval(t: LiveHarness) -> None:
    own = (await t.hello()).limits.heartbeat_ms
    capped = min(own, MOST_WAITED_MS)
    if own >= FAR * LEAST_MS and not await _pings_within(t, capped // FAR, capped / 2000):
        said = f"the node does not adopt the suite's shorter heartbeat interval of {capped // FAR} ms"
        raise Failed("C-8", said, f"PING after {capped // FAR / 1000:g} s of silence", "none", timed=True)
    if own <= MOST_WAITED_MS and not await _pings_within(t, FAR * own, 2 * own / 1000):
        said = f"the suite announced a {FAR * own} ms heartbeat interval, but the node does not use its own lower one"
        raise Failed("C-8", said, f"PING after {own / 1000:g} s of silence", "none", timed=True)


async def _pings_within(t: LiveHarness, named_ms: int, seconds: float) -> bool:
    """Whether PING comes so soon to a silent peer that names this interval: at one of several tries."""
    for _ in range(TRIES):
        peer = await t.connect(heartbeat_ms=named_ms, greet=False)
        peer.manual = True
        await peer.greet()
        with trio.move_on_after(seconds):
            await peer.expect(Ping, 0, "H-1", within=2 * seconds)
            return True
        await peer.hang_up()
    return False


@every_role(
    "silence", "Four intervals of silence end the connection with HEARTBEAT_TIMEOUT", "H-3", "C-8", bracket=True
)
async def silence(t: LiveHarness) -> None:
    peer, beat = await connect_silent_peer(t)
    began = t.trial.elapsed
    ping = await peer.expect(Ping, 0, "H-1", within=8 * beat)
    t.trial.note(f"PING {ping.sequence} after {t.trial.elapsed - began:.2f} s")
    await peer.refused(0, "H-3", ErrorCode.HEARTBEAT_TIMEOUT, within=30 * beat)
    took = t.trial.elapsed - began
    if took < 3.5 * beat:
        raise Failed(
            "H-3",
            "the connection was ended before four intervals of silence were over",
            f"{4 * beat:g} s",
            f"{took:.2f} s",
            timed=True,
        )


@every_role("silence-in-a-frame", "Silence in the middle of a frame also times out", "H-3", bracket=True)
async def silence_in_a_frame(t: LiveHarness) -> None:
    peer, beat = await connect_silent_peer(t)
    await peer.raw(encode_message(0, Ping(sequence=1))[:9], "stops in the middle of a frame")
    await peer.expect(Ping, 0, "H-1", within=8 * beat)
    await peer.refused(0, "H-3", ErrorCode.HEARTBEAT_TIMEOUT, within=30 * beat)


@every_role("slow-writer", "Any byte resets the heartbeat timer: a trickled frame keeps the connection", "H-3", "F-4")
async def slow_writer(t: LiveHarness) -> None:
    """Nine bytes, one each 0.6 interval: longer than four intervals, and never silent for one."""
    peer, beat = await connect_silent_peer(t)
    slowest = 0.0
    for byte in encode_message(0, Ping(sequence=9)):
        before = t.trial.elapsed
        await trio.sleep(beat * 0.6)
        await peer.raw(bytes([byte]), "one byte")
        slowest = max(slowest, t.trial.elapsed - before)
    try:
        while not any(isinstance(a.message, Pong) for a in peer.arrivals):
            arrival = await peer.anything(0, "H-3", "PONG")
            if isinstance(arrival.message, Error):
                raise Failed("H-3", "the connection was ended although bytes kept coming", "PONG", arrival.message)
    except Failed:
        if slowest > 3 * beat:
            raise Inconclusive(f"the test machine is too slow: it took {slowest:.2f} s to send one byte") from None
        raise


@every_role("status", "Each STATUS_REQUEST is answered with one STATUS", "C-12")
async def status(t: LiveHarness) -> None:
    peer = await t.connect()
    for _ in range(2):
        await peer.send(StatusRequest())
        await peer.expect(Status, 0, "C-12")
    await peer.alive("H-2")
    t.trial.expect("C-12", "the node sends an extra STATUS", [], [m for m in peer.waiting(0) if isinstance(m, Status)])


@every_role("status-unasked", "An unsolicited STATUS is refused", "C-12", bracket=True)
async def status_unasked(t: LiveHarness) -> None:
    peer = await t.connect()
    await peer.send(Status(document="{}"))
    await peer.refused(0, "C-12", ErrorCode.MESSAGE_UNEXPECTED)


@every_role("flood-within", "A burst of up to 64 frames that cause useless work is accepted", "C-11")
async def flood_within(t: LiveHarness) -> None:
    peer = await t.connect()
    data = b"".join(encode_message(0, Ping(sequence=n)) for n in range(60))
    await peer.raw(data, "60 PINGs")
    for number in range(60):
        pong = await peer.expect(Pong, 0, "C-11")
        t.trial.expect("H-2", "PONG has the wrong sequence", number, pong.sequence)


@every_role("flood-beyond", "A flood of PINGs ends the connection with FLOODED", "C-11", bracket=True)
async def flood_beyond(t: LiveHarness) -> None:
    peer = await t.connect()
    await peer.raw(b"".join(encode_message(0, Ping(sequence=n)) for n in range(6000)), "6000 PINGs at once")
    while True:
        arrival = await peer.anything(0, "C-11", "ERROR FLOODED")
        if isinstance(arrival.message, Error):
            t.trial.expect_code("C-11", "the ERROR code is not FLOODED", ErrorCode.FLOODED, arrival.message)
            break
        if isinstance(arrival.message, Pong) and arrival.message.sequence == 5999:
            raise Failed("C-11", "the node does not refuse a flood of 6000 PINGs", "ERROR FLOODED", "6000 PONGs")
    await peer.over("E-6")


async def _refuse_flood(t: LiveHarness, row: Refusal, *, count: int) -> None:
    """The row gives ``count`` frames, none of which alone would end the connection."""
    data = await row.invalid(t)
    peer = await t.connect(*((await opening_message(t))[0],) if t.role is not Role.CLIENT else ())
    await peer.raw(data + encode_message(0, Ping(sequence=7)), f"{count} {row.title} at once")
    while True:
        arrival = await peer.anything(0, "C-11", "ERROR FLOODED")
        if isinstance(arrival.message, Error):
            t.trial.expect_code("C-11", "the ERROR code is not FLOODED", ErrorCode.FLOODED, arrival.message)
            break
        if isinstance(arrival.message, Pong):
            raise Failed("C-11", f"a flood of {count} {row.title} is not refused", "ERROR FLOODED", arrival.message)
    await peer.over("E-6")


async def _status_requests(t: LiveHarness) -> bytes:
    return encode_message(0, StatusRequest()) * 2000


async def _unknown_types(t: LiveHarness) -> bytes:
    return b"".join(encode_frame(t.rng.choice(GREASE_TYPES), 0, b"\xa0") for _ in range(3000))


async def _faulty_openings(t: LiveHarness) -> bytes:
    """Each opens a channel with an empty map: MESSAGE_INVALID, which ends no more than that channel."""
    kind = type_of((await opening_message(t))[1])
    return b"".join(encode_frame(kind, 2 * n + 1, b"\xa0") for n in range(2000))


refusals(_refuse_flood, "flood-of-", title="A flood of {title} ends the connection with FLOODED", register=every_role,
         bracket=True, rows=[
    Refusal("status-requests", "STATUS_REQUEST messages", "C-11", _status_requests, count=2000),
    Refusal("unknown-types", "frames of unknown types", "C-11", _unknown_types, count=3000),
    Refusal("faults", "session-scope violations", "C-11", _faulty_openings, count=2000, but=(Role.CLIENT,)),
])  # fmt: skip


@every_role("flood-leaves-others", "A flood on one link does not affect other links", "C-11", "E-3")
async def flood_leaves_others(t: LiveHarness) -> None:
    bystander = await t.connect(name="bystander")
    flooder = await t.connect(name="flooder")
    await flooder.raw(b"".join(encode_message(0, Ping(sequence=n)) for n in range(3000)), "3000 PINGs at once")
    await bystander.alive("C-11")
    await flooder.over("C-11")
    await bystander.alive("C-11")


@every_role("goodbye", "GOODBYE is followed by the end of the connection", "C-13", bracket=True)
async def goodbye(t: LiveHarness) -> None:
    for reason in (0, t.rng.randrange(1, 1 << 16)):
        peer = await t.connect()
        await peer.send(Goodbye(reason=reason))
        await peer.over("C-13")
        if any(isinstance(a.message, Error) for a in peer.arrivals):
            raise Failed("C-13", "GOODBYE was answered with an ERROR", "a close", peer.arrivals[-1].message)


# ---------------------------------------------------------------- limits and timeouts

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


# ---------------------------------------------------------------- frames that outlast the heartbeat timeout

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
    return await t.connect(role, heartbeat_ms=round(BEAT_MS * min(t.trial.slowness, MAX_SLOWDOWN)))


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
