"""Sections 9.1, 9.3 and 19: heartbeats, floods, status, and how connections end."""

from __future__ import annotations

import os
import socket

import trio

from conformance.live._refusal_tables import Refusal, refusals
from conformance.live.cases_channels import opening
from conformance.live.every_role import every_role
from conformance.live.peer import Peer
from conformance.live.testee import LiveTestee
from conformance.verdict import Failed, Inconclusive
from dsdproto.registry import GREASE_TYPES, ErrorCode, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_message, type_of
from dsdproto.wire.frames import encode_frame
from dsdproto.wire.messages import Capacity, Error, Goodbye, Ping, Pong, Status, StatusRequest

BEAT_MS = 250
LEAST_MS, MOST_WAITED_MS = 50, 10_000
"""The shortest interval that there is, and the longest own one of a testee that is waited for."""
MOST_SLOW = 8.0
AT_ONCE = 0.25
"""Seconds; clause H-2 has 0.1, on a network where a frame needs none."""


async def quiet(t: LiveTestee) -> tuple[Peer, float]:
    """A connection on which nothing is answered by itself, and its heartbeat interval in seconds: longer on a busy
    machine, where a node that is not run looks like one that is silent."""
    wanted = round(BEAT_MS * min(t.trial.slowness, MOST_SLOW))
    peer = await t.connect(heartbeat_ms=wanted, greet=False)
    peer.manual = True
    their = await peer.greet()
    return peer, min(wanted, their.limits.heartbeat_ms) / 1000


@every_role("ping-pong", "PING is answered at once with PONG of the same sequence", "H-2")
async def ping_pong(t: LiveTestee) -> None:
    peer = await t.connect()
    for sequence in (0, 1, (1 << 32) - 1, t.rng.randrange(1 << 32)):
        await peer.send(Ping(sequence=sequence))
        pong = await peer.expect(Pong, 0, "H-2")
        t.trial.expect("H-2", "PONG has the wrong sequence", sequence, pong.sequence)


@every_role("pong-at-once", "PONG is not delayed: the fastest of several is immediate", "H-2", since="draft-2")
async def pong_at_once(t: LiveTestee) -> None:
    """The quickest: what a busy machine adds to some of them says nothing."""
    peer = await t.connect()
    took = []
    for _ in range(12):
        began = t.trial.elapsed
        await peer.alive("H-2")
        took.append(t.trial.elapsed - began)
        if took[-1] <= AT_ONCE:
            return
    if t.trial.slowness > MOST_SLOW:
        raise Inconclusive(f"cannot check timing: this machine is {t.trial.slowness:.0f} times slower than when idle")
    raise Failed("H-2", "every PONG is too late", f"within {AT_ONCE:g} s", f"{min(took):.2f} s at best", timed=True)


@every_role("pong-unasked", "An unsolicited PONG is refused", "H-2", bracket=True)
async def pong_unasked(t: LiveTestee) -> None:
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
async def ping_after_interval(t: LiveTestee) -> None:
    peer, beat = await quiet(t)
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
async def lower_interval(t: LiveTestee) -> None:
    own = (await t.hello()).limits.heartbeat_ms
    capped = min(own, MOST_WAITED_MS)
    if own >= FAR * LEAST_MS and not await _pings_within(t, capped // FAR, capped / 2000):
        said = f"the node does not adopt the suite's shorter heartbeat interval of {capped // FAR} ms"
        raise Failed("C-8", said, f"PING after {capped // FAR / 1000:g} s of silence", "none", timed=True)
    if own <= MOST_WAITED_MS and not await _pings_within(t, FAR * own, 2 * own / 1000):
        said = f"the suite announced a {FAR * own} ms heartbeat interval, but the node does not use its own lower one"
        raise Failed("C-8", said, f"PING after {own / 1000:g} s of silence", "none", timed=True)


async def _pings_within(t: LiveTestee, named_ms: int, seconds: float) -> bool:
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
async def silence(t: LiveTestee) -> None:
    peer, beat = await quiet(t)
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
async def silence_in_a_frame(t: LiveTestee) -> None:
    peer, beat = await quiet(t)
    await peer.raw(encode_message(0, Ping(sequence=1))[:9], "stops in the middle of a frame")
    await peer.expect(Ping, 0, "H-1", within=8 * beat)
    await peer.refused(0, "H-3", ErrorCode.HEARTBEAT_TIMEOUT, within=30 * beat)


@every_role("slow-writer", "Any byte resets the heartbeat timer: a trickled frame keeps the connection", "H-3", "F-4")
async def slow_writer(t: LiveTestee) -> None:
    """Nine bytes, one each 0.6 interval: longer than four intervals, and never silent for one."""
    peer, beat = await quiet(t)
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
async def status(t: LiveTestee) -> None:
    peer = await t.connect()
    for _ in range(2):
        await peer.send(StatusRequest())
        await peer.expect(Status, 0, "C-12")
    await peer.alive("H-2")
    t.trial.expect("C-12", "the node sends an extra STATUS", [], [m for m in peer.waiting(0) if isinstance(m, Status)])


@every_role("news-of-capacity", "CAPACITY is accepted, even by a node that has no use for it", "R-5", "C-15")
async def news_of_capacity(t: LiveTestee) -> None:
    peer = await t.connect()
    for role in (0, 4, 0xFFFF):
        await peer.send(Capacity(role=role, sessions=0, room=(1 << 32) - 1))
        await peer.send(Capacity(role=role, sessions=(1 << 32) - 1, room=0, busy=1 << 16, leaving_ms=(1 << 32) - 1))
    await peer.alive("C-15")


@every_role("status-unasked", "An unsolicited STATUS is refused", "C-12", bracket=True)
async def status_unasked(t: LiveTestee) -> None:
    peer = await t.connect()
    await peer.send(Status(document="{}"))
    await peer.refused(0, "C-12", ErrorCode.MESSAGE_UNEXPECTED)


@every_role("flood-within", "A burst of up to 64 frames that cause useless work is accepted", "C-11")
async def flood_within(t: LiveTestee) -> None:
    peer = await t.connect()
    data = b"".join(encode_message(0, Ping(sequence=n)) for n in range(60))
    await peer.raw(data, "60 PINGs")
    for number in range(60):
        pong = await peer.expect(Pong, 0, "C-11")
        t.trial.expect("H-2", "PONG has the wrong sequence", number, pong.sequence)


@every_role("flood-beyond", "A flood of PINGs ends the connection with FLOODED", "C-11", bracket=True)
async def flood_beyond(t: LiveTestee) -> None:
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


async def _refuse_flood(t: LiveTestee, row: Refusal, *, count: int) -> None:
    """The row gives ``count`` frames, none of which alone would end the connection."""
    data = await row.invalid(t)
    peer = await t.connect(*((await opening(t))[0],) if t.role is not Role.CLIENT else ())
    await peer.raw(data + encode_message(0, Ping(sequence=7)), f"{count} {row.title} at once")
    while True:
        arrival = await peer.anything(0, "C-11", "ERROR FLOODED")
        if isinstance(arrival.message, Error):
            t.trial.expect_code("C-11", "the ERROR code is not FLOODED", ErrorCode.FLOODED, arrival.message)
            break
        if isinstance(arrival.message, Pong):
            raise Failed("C-11", f"a flood of {count} {row.title} is not refused", "ERROR FLOODED", arrival.message)
    await peer.over("E-6")


async def _status_requests(t: LiveTestee) -> bytes:
    return encode_message(0, StatusRequest()) * 2000


async def _unknown_types(t: LiveTestee) -> bytes:
    return b"".join(encode_frame(t.rng.choice(GREASE_TYPES), 0, b"\xa0") for _ in range(3000))


async def _faulty_openings(t: LiveTestee) -> bytes:
    """Each opens a channel with an empty map: MESSAGE_INVALID, which ends no more than that channel."""
    kind = type_of((await opening(t))[1])
    return b"".join(encode_frame(kind, 2 * n + 1, b"\xa0") for n in range(2000))


refusals(_refuse_flood, "flood-of-", title="A flood of {title} ends the connection with FLOODED", register=every_role,
         bracket=True, rows=[
    Refusal("status-requests", "STATUS_REQUEST messages", "C-11", _status_requests, count=2000),
    Refusal("unknown-types", "frames of unknown types", "C-11", _unknown_types, count=3000),
    Refusal("faults", "session-scope violations", "C-11", _faulty_openings, count=2000, but=(Role.CLIENT,)),
])  # fmt: skip


@every_role("error-arrives", "A peer that is refused while still sending can read the ERROR", "E-6", bracket=True)
async def error_arrives(t: LiveTestee) -> None:
    """Whoever closes a connection with unread bytes in it resets it, and a reset overtakes the ERROR."""
    peer = await t.connect()
    filler = encode_frame(GREASE_TYPES[0], 0, cbor.encode({1: bytes(16_000)}))
    await peer.raw(encode_message(0, Pong(sequence=77)) + filler * 20, "a violation, then 320 kB")
    await peer.expect(Error, 0, "E-6")
    refused = t.trial.elapsed
    how = await peer.over("E-6")
    if t.trial.elapsed - refused > A_CHANCE:
        return
    await trio.sleep(0.05)  # a reset comes behind TLS's own last word, and so do its news
    number = peer.stream.transport_stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if number or peer.reset or how.startswith("broken off"):
        said = "the connection is reset after the ERROR, which a distant peer would then never read"
        raise Failed("E-6", said, "an orderly close", os.strerror(number) if number else how)


A_CHANCE = 0.3
"""Seconds after which a node that refused a peer may give up on its unread words."""


@every_role("flood-leaves-others", "A flood on one link does not affect other links", "C-11", "E-3")
async def flood_leaves_others(t: LiveTestee) -> None:
    bystander = await t.connect(name="bystander")
    flooder = await t.connect(name="flooder")
    await flooder.raw(b"".join(encode_message(0, Ping(sequence=n)) for n in range(3000)), "3000 PINGs at once")
    await bystander.alive("C-11")
    await flooder.over("C-11")
    await bystander.alive("C-11")


@every_role("goodbye", "GOODBYE is followed by the end of the connection", "C-13", bracket=True)
async def goodbye(t: LiveTestee) -> None:
    for reason in (0, t.rng.randrange(1, 1 << 16)):
        peer = await t.connect()
        await peer.send(Goodbye(reason=reason))
        await peer.over("C-13")
        if any(isinstance(a.message, Error) for a in peer.arrivals):
            raise Failed("C-13", "GOODBYE was answered with an ERROR", "a close", peer.arrivals[-1].message)


@every_role(
    "error-not-answered",
    "ERROR on channel 0 ends the connection and is not answered with ERROR",
    "E-6",
    "E-5",
    "R-5",
    bracket=True,
    revision=2,
)
async def error_not_answered(t: LiveTestee) -> None:
    for code in (int(ErrorCode.INTERNAL), 0x00FE, 0xC0DE, 0x00FF):
        peer = await t.connect()
        more = {"message_type": 255, "offset": (1 << 32) - 1, "retry_ms": 1000} if code % 2 else {}
        await peer.send(Error(code=code, clause="C-1", text="made up by the suite", **more))
        await peer.over("E-6")
        if any(isinstance(a.message, Error) for a in peer.arrivals):
            raise Failed("E-6", "ERROR was answered with ERROR", "a close", peer.arrivals[-1].message)
