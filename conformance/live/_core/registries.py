"""Section 20: unknown and invalid fields, types and code points, and grease."""

from __future__ import annotations

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.links import refused_hello
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import every_role, link_case
from conformance.verdict import Failed
from dsdproto.registry import (
    GREASE_FEATURES,
    GREASE_KEYS,
    GREASE_TYPES,
    PRIVATE_TYPES,
    RESERVED_TYPES,
    ErrorCode,
    MessageType,
    Role,
)
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_message, encode_payload
from dsdproto.wire.frames import encode_frame
from dsdproto.wire.messages import Capacity, Ping, Pong

GREASE_SAMPLES = 16
"""Connections to sample. The chance that all of them draw the same one of four grease keys is one in 10^9."""


@every_role("types-odd", "Frames of unknown odd types are ignored, on any channel", "R-1", "K-5")
async def types_odd(t: LiveHarness) -> None:
    peer = await t.connect()
    known = set(map(int, MessageType))
    odd = [*GREASE_TYPES, *PRIVATE_TYPES[1::2], *[n for n in RESERVED_TYPES if n % 2], 0x7F, 0x03]
    for type_ in t.rng.sample([n for n in odd if n not in known], 12):
        await peer.raw(encode_frame(type_, 0, cbor.encode({2: peer.noise(), 5: 1})), "an unknown odd type")
    await peer.alive("R-1")


@every_role("types-even", "A frame of an unknown even type is refused", "R-1", "K-5", bracket=True)
async def types_even(t: LiveHarness) -> None:
    for type_ in (0x5C, t.rng.choice(PRIVATE_TYPES[0::2]), 0x7E):
        peer = await t.connect()
        await peer.frame(type_, 0, b"\xa0", "an unknown even type")
        await peer.refused(0, "R-1", ErrorCode.MESSAGE_UNKNOWN)


@every_role("keys-odd", "Unknown odd keys of a known message are ignored", "R-1")
async def keys_odd(t: LiveHarness) -> None:
    peer = await t.connect()
    for key in t.rng.sample(range(3, 256, 2), 5):
        await peer.raw(encode_frame(int(MessageType.PING), 0, encode_payload(Ping(sequence=key), {key: peer.noise()})))
        pong = await peer.expect(Pong, 0, "R-1")
        t.trial.expect("H-2", "PONG has the wrong sequence", key, pong.sequence)


async def _refuse_field(t: LiveHarness, row: Refusal) -> None:
    peer = await t.connect()
    await peer.frame(int(MessageType.PING), 0, cbor.encode(row.invalid), f"violates {row.clause}")
    error = await peer.refused(0, row.clause, ErrorCode.MESSAGE_INVALID)
    if error.message_type not in (None, int(MessageType.PING)):
        raise Failed("E-1", "ERROR names the wrong message type", int(MessageType.PING), error.message_type)


refusals(_refuse_field, "", also="E-1", register=every_role, bracket=True, rows=[
    Refusal("key-even", "An unknown even key is refused", "R-1", {1: 7, 2: 0}),
    Refusal("field-missing", "A mandatory field that is missing is refused", "R-4", {}),
    Refusal("field-kind", "A field of the wrong type is refused", "R-5", {1: "7"}),
    Refusal("field-bounds", "A value out of bounds is refused", "R-5", {1: 1 << 32}),
])  # fmt: skip


@link_case("types-in-a-session", "In a session an unknown odd type is ignored, an even one ends the connection", "R-1")
async def types_in_a_session(t: LiveHarness) -> None:
    work = await assign(await t.connect(), await t.session())
    for type_ in (0x4D, PRIVATE_TYPES[1]):
        await work.peer.raw(encode_frame(type_, work.channel, cbor.encode({2: 0})), "an unknown odd type")
        await work.ask()  # Run one VERIFY round and check its verdict.
    await work.peer.frame(0x4A, work.channel, cbor.encode({}), "an unknown even type")
    await work.peer.refused(0, "R-1", ErrorCode.MESSAGE_UNKNOWN)


@link_case("keys-in-a-session", "In VERIFY an unknown odd key is ignored, an even one ends the session", "R-1", "E-2")
async def keys_in_a_session(t: LiveHarness) -> None:
    work = await assign(await t.connect(), await t.session())
    await work.peer.frame(MessageType.VERIFY, work.channel, encode_payload(work.request(), {5: {2: 0}}), "an odd key")
    await work.judge()  # Wait for the verdict and check it.
    await work.peer.frame(MessageType.VERIFY, work.channel, encode_payload(work.request(), {8: 0}), "an even key")
    await work.peer.refused(work.channel, "R-1", ErrorCode.MESSAGE_INVALID)


@link_case("private-code-points", "In the private ranges odd code points are ignored and even ones refused", "R-2")
async def private_code_points(t: LiveHarness) -> None:
    peer = await t.connect(features=(1, 0xC001, 0xFFFF), roles=(int(Role.LEADER), 0xC001))
    for type_ in (PRIVATE_TYPES[1], PRIVATE_TYPES[-1]):
        await peer.frame(type_, 0, cbor.encode({}))
    await peer.frame(MessageType.PING, 0, encode_payload(Ping(sequence=1), {65: 0, (1 << 32) + 1: 0}))
    await peer.expect(Pong, 0, "R-2")
    await peer.frame(PRIVATE_TYPES[0], 0, cbor.encode({}), "the first private type")
    await peer.refused(0, "R-2", ErrorCode.MESSAGE_UNKNOWN)
    peer = await t.connect()
    await peer.frame(MessageType.PING, 0, encode_payload(Ping(sequence=1), {64: 0}), "the first private key")
    await peer.refused(0, "R-2", ErrorCode.MESSAGE_INVALID)
    await refused_hello(t, "R-2", ErrorCode.VERSION_UNSUPPORTED, features=(1, 0xC000))
    await refused_hello(t, "R-2", ErrorCode.VERSION_UNSUPPORTED, roles=(int(Role.LEADER), 0xC000))


@link_case("grease-drawn-anew", "Grease features, keys and types vary, and the frame is sent unprompted", "R-10")
async def grease_varies(t: LiveHarness) -> None:
    drawn: dict[str, set[int]] = {"feature": set(), "key": set(), "type": set()}
    for _ in range(GREASE_SAMPLES):
        peer = await t.connect()
        hello = cbor.decode(peer.arrivals[0].frame.payload)
        if not (types := await peer.their_grease()):
            raise Failed("R-10", "the node sends no grease (reserved-type) frame after READY", "one", "none")
        assert peer.their is not None  # The node's HELLO.
        drawn["feature"].update(set(peer.their.features) & set(GREASE_FEATURES))
        drawn["key"].update(hello.keys() & set(GREASE_KEYS))
        drawn["type"].update(types)
        await peer.leave()
        if all(len(values) > 1 for values in drawn.values()):
            return
    same = {what: sorted(values) for what, values in drawn.items() if len(values) < 2}
    raise Failed("R-10", f"{GREASE_SAMPLES} connections had the same grease, which must vary", "random values", same)


@link_case("grease-of-every-kind", "No grease feature, key or type has an effect", "R-10", "C-8")
async def grease_of_every_kind(t: LiveHarness) -> None:
    peer = await t.connect(greet=False, features=(1, 3, 5, *GREASE_FEATURES))
    await peer.meet()
    await peer.say_hello(encode_payload(peer.hello, {key: peer.noise() for key in GREASE_KEYS}))
    await peer.say_ready()
    await peer.anything(0, "R-10", "READY")
    grease = b"".join(encode_frame(type_, 0, cbor.encode({1: type_})) for type_ in GREASE_TYPES)
    await peer.raw(grease + encode_message(0, Ping(sequence=1)), "all grease types, and PING")
    t.trial.expect("R-10", "wrong PONG after grease frames", 1, (await peer.expect(Pong, 0, "R-10")).sequence)


@every_role("news-of-capacity", "CAPACITY is accepted, even by a node that has no use for it", "R-5", "C-15")
async def news_of_capacity(t: LiveHarness) -> None:
    peer = await t.connect()
    for role in (0, 4, 0xFFFF):
        await peer.send(Capacity(role=role, sessions=0, room=(1 << 32) - 1))
        await peer.send(Capacity(role=role, sessions=(1 << 32) - 1, room=0, busy=1 << 16, leaving_ms=(1 << 32) - 1))
    await peer.alive("C-15")
