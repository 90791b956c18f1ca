"""Section 19: the contents and scope of ERROR, and how a node reacts to one."""

from __future__ import annotations

import os
import socket

import trio

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.serving import serve
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.links import connect_opener, opening_message
from conformance.live._kit.peer import described
from conformance.live._kit.register import every_role, link_case, live_case
from conformance.verdict import Failed
from dsdproto.registry import GREASE_TYPES, ErrorCode, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_message, encode_payload, type_of
from dsdproto.wire.frames import encode_frame
from dsdproto.wire.messages import Error, Pong, Resume

A_CHANCE = 0.3
"""Seconds after which a node that refused a peer may give up on its unread words."""


@every_role("error-arrives", "A peer that is refused while still sending can read the ERROR", "E-6", bracket=True)
async def error_arrives(t: LiveHarness) -> None:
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


@every_role(
    "error-not-answered",
    "ERROR on channel 0 ends the connection and is not answered with ERROR",
    "E-6",
    "E-5",
    "R-5",
    bracket=True,
    revision=2,
)
async def error_not_answered(t: LiveHarness) -> None:
    for code in (int(ErrorCode.INTERNAL), 0x00FE, 0xC0DE, 0x00FF):
        peer = await t.connect()
        more = {"message_type": 255, "offset": (1 << 32) - 1, "retry_ms": 1000} if code % 2 else {}
        await peer.send(Error(code=code, clause="C-1", text="made up by the suite", **more))
        await peer.over("E-6")
        if any(isinstance(a.message, Error) for a in peer.arrivals):
            raise Failed("E-6", "ERROR was answered with ERROR", "a close", peer.arrivals[-1].message)


@link_case("errors-tell", "ERROR names the violated clause, has a text, and points into the frame", "E-1")
async def error_contents(t: LiveHarness) -> None:
    message = (await opening_message(t))[1]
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


@live_case("client/link-lost", "A lost link fails a solo session: it is not resumed, and the stream is not complete",
           "E-4", "S-10", "S-20")  # fmt: skip
async def link_lost(t: LiveHarness) -> None:
    serving = await serve(t)
    await serving.start()
    await serving.send()
    await serving.peer.hang_up()
    voter = await t.connect(Role.VOTER, name="voter")
    await trio.sleep(0.3)
    found = [a.message for a in voter.arrivals if isinstance(a.message, Resume)]
    t.trial.expect("S-20", "the client wrongly sends RESUME for a `solo` session", [], found)


@live_case("client/error-of-leader", "ERROR on the channel, whatever its code, is not answered; the link stays up",
           "E-5", "E-6", "E-3")  # fmt: skip
async def error_of_leader(t: LiveHarness) -> None:
    for code in (int(ErrorCode.VERIFIER_LOST), 0x7FFE, 0x7FFF):
        serving = await serve(t)
        await serving.start()
        await serving.say(Error(code=code, clause="L-4", text="made up by the suite"))
        await serving.peer.alive("E-3")
        await serving.peer.silent(serving.channel, "E-6", 0.15)


@live_case("verifier/error-from-leader",
           "The leader's ERROR closes the channel, whatever its code, and is not answered", "E-5", "E-6",
           "V-12")  # fmt: skip
async def error_from_leader(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    kept = await assign(peer, await t.session(max_tokens=20))
    for code in (0x011C, 0x7FFE, 0x7FFF):
        work = await assign(peer, await t.session())
        await peer.send(Error(code=code, clause="L-8", text="made up by the suite"), work.channel)
        await peer.silent(work.channel, "E-6", 0.1)
        await kept.ask()


@live_case("verifier/verify-no-cbor", "Invalid CBOR ends the connection, even on a session channel", "E-2", "B-4",
           bracket=True)  # fmt: skip
async def verify_no_cbor(t: LiveHarness) -> None:
    for payload in ("bf0101ff", "a1017800", "a1"):
        peer = await t.connect(Role.LEADER)
        work = await assign(peer, await t.session())
        await peer.frame(MessageType.VERIFY, work.channel, bytes.fromhex(payload), "invalid CBOR")
        await peer.refused(0, "E-2", ErrorCode.CBOR_NOT_DETERMINISTIC, ErrorCode.CBOR_MALFORMED)
