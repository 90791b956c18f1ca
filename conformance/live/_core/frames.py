"""Section 7: frames that are split, joined, too long or malformed."""

from __future__ import annotations

from dataclasses import replace

import trio

from conformance.live._kit.client import solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.serving import expect_accepted, serve
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.lies import run_with_verifiers
from conformance.live._kit.register import every_role, link_case, live_case
from conformance.live._kit.sessions import Session
from conformance.live._kit.verifier import MockVerifier, delayed_by
from conformance.verdict import Skipped
from dsdproto.registry import GREASE_TYPES, ErrorCode, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_message, encode_payload
from dsdproto.wire.frames import encode_frame
from dsdproto.wire.messages import Ping, Pong, Verdict, Verify

HANDSHAKE_MAX = 65536


# ---------------------------------------------------------------- frames


@every_role(
    "frame-too-long", "A payload beyond max_payload is refused, from its header alone", "F-2", "F-3", bracket=True
)
async def frame_too_long(t: LiveHarness) -> None:
    peer = await t.connect()
    assert peer.their is not None
    length = peer.their.limits.max_payload + 1
    if length >= 1 << 24:
        t.trial.note("no frame can exceed this max_payload")
        return
    await peer.raw(length.to_bytes(3, "big") + b"\xe1\0\0\0\0", "the header alone; nothing follows")
    await peer.refused(0, "F-2", ErrorCode.FRAME_TOO_LONG)


@every_role("frame-longest", "A payload of max_payload bytes is accepted", "F-2")
async def frame_longest(t: LiveHarness) -> None:
    peer = await t.connect()
    assert peer.their is not None
    size = peer.their.limits.max_payload
    if size > 4 << 20:
        t.trial.note(f"max_payload is {size}; 1 MiB was sent")
        size = 1 << 20
    if size - 5 < 1 << 16:  # the head of the string in its shortest form
        payload = b"\xa1\x01\x59" + (size - 5).to_bytes(2, "big") + bytes(size - 5)
    else:
        payload = b"\xa1\x01\x5a" + (size - 7).to_bytes(4, "big") + bytes(size - 7)
    await peer.raw(encode_frame(t.rng.choice(GREASE_TYPES), 0, payload), "a long frame of a grease type")
    await peer.alive("F-2")


@every_role("handshake-frame-too-long", "The handshake's payload limit is 65536 bytes", "F-2", "F-3", bracket=True)
async def handshake_frame_too_long(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()
    await peer.raw((HANDSHAKE_MAX + 1).to_bytes(3, "big") + b"\x02\0\0\0\0", "the header of a HELLO that is too long")
    await peer.refused(0, "F-2", ErrorCode.FRAME_TOO_LONG)


@every_role(
    "frame-cut-off",
    "A byte stream that ends mid-frame is a lost connection; the partial frame is not used",
    "F-5",
    bracket=True,
)
async def frame_cut_off(t: LiveHarness) -> None:
    for cut in (1, 5, 9):
        peer = await t.connect()
        peer.manual = True  # or a PONG would fill the gap
        await peer.raw(encode_message(0, Ping(sequence=1))[:cut], "cut off")
        await peer.silent(0, "F-5", 0.1, but=(Ping,))  # which a slow machine may find time for
        await peer.hang_up()


@every_role("frames-in-pieces", "Frames may be split and coalesced arbitrarily", "F-4")
async def frames_in_pieces(t: LiveHarness) -> None:
    peer = await t.connect()
    numbers = [t.rng.randrange(1 << 32) for _ in range(12)]
    data = b"".join(encode_message(0, Ping(sequence=n)) for n in numbers)
    cuts = sorted(t.rng.sample(range(1, len(data)), 9))
    await peer.raw(data, "twelve PINGs in ten pieces", cuts=cuts)
    for number in numbers:
        pong = await peer.expect(Pong, 0, "H-2")
        t.trial.expect("H-2", "PONG has the wrong sequence", number, pong.sequence)


@every_role("join-here", "JOIN is refused on a dsdp/1 connection", "J-2", bracket=True, revision=2)
async def join_here(t: LiveHarness) -> None:
    peer = await t.connect()
    item = {1: bytes(8), 2: bytes(16), 3: b"", 4: b"", 5: "x"}
    await peer.frame(int(MessageType.JOIN), 0, cbor.encode(item))
    # HELLO does not announce the cluster extension, and a node without it does not know the type (section 2.5).
    await peer.refused(0, "J-2", ErrorCode.MESSAGE_UNEXPECTED, ErrorCode.MESSAGE_UNKNOWN)


# ---------------------------------------------------------------- in the handshake and in sessions


def _header(length: int, type_: int, channel: int = 0) -> bytes:
    return length.to_bytes(3, "big") + encode_frame(type_, channel, b"")[3:]


def _padded(message: object, size: int) -> bytes:
    """Encode ``message``, padded with an unknown odd key to ``size`` bytes. ``size`` must be near 65536."""
    short = size - 1000
    return encode_payload(message, {65: bytes(short + size - len(encode_payload(message, {65: bytes(short)})))})


# ---------------------------------------------------------------- lengths


@link_case("handshake-frame-longest", "A HELLO of 65536 bytes is accepted", "F-2")
async def handshake_frame_longest(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()  # Receive the node's HELLO.
    await peer.say_hello(_padded(peer.hello, HANDSHAKE_MAX))
    await peer.say_ready()
    await peer.anything(0, "F-2", "READY")
    await peer.alive("F-2")


@link_case("ready-too-long", "The handshake's payload limit applies until READY is received", "F-2", "F-3")
async def ready_too_long(t: LiveHarness) -> None:
    peer = await t.connect(greet=False)
    await peer.meet()
    await peer.say_hello()
    await peer.raw(_header(HANDSHAKE_MAX + 1, MessageType.READY), "the header of a READY that is too long")
    await peer.refused(0, "F-2", ErrorCode.FRAME_TOO_LONG)


@link_case("limit-of-the-receiver", "The receiver's max_payload applies, not the sender's", "F-2", "F-3")
async def limit_of_the_receiver(t: LiveHarness) -> None:
    limit = (await t.hello()).limits.max_payload
    small = await t.connect(max_payload=HANDSHAKE_MAX)
    await small.frame(MessageType.PING, 0, _padded(Ping(sequence=1), min(limit, HANDSHAKE_MAX + 1)))
    await small.expect(Pong, 0, "F-2")
    if limit < (1 << 24) - 1:
        large = await t.connect(max_payload=(1 << 24) - 1)
        work = await assign(large, await t.session())
        await large.raw(_header(limit + 1, MessageType.VERIFY, work.channel), "only the header, on a session channel")
        await large.refused(0, "F-2", ErrorCode.FRAME_TOO_LONG)


@live_case("leader/max-payload-of-a-drafter", "An ATTACH too long for a drafter ends no session or link", "F-2", "S-17")
async def max_payload_of_a_drafter(t: LiveHarness) -> None:
    if (await t.hello()).limits.max_payload < 2 * HANDSHAKE_MAX:
        raise Skipped("the leader accepts no prompt long enough to exceed a drafter's max_payload")
    model = t.own_model()
    offers = (model.drafter().offer(1 << 20),)
    drafter = await t.connect(Role.DRAFTER, models=offers, max_payload=HANDSHAKE_MAX)
    await drafter.alive("H-2")
    prompt = tuple(t.rng.randrange(4, model.v) for _ in range(HANDSHAKE_MAX // 3))  # `v` is the vocabulary size.
    session = solo_session(t, prompt=prompt, max_tokens=1, max_context=1 << 20)
    await run_with_verifiers(t, session, [{"twist": delayed_by(0.05), "max_context": 1 << 20}])
    await drafter.alive("F-2")


@live_case("leader/verdict-cut-off", "A VERDICT frame one byte short is not used; the verifier is lost", "F-5", "S-17")
async def verdict_cut_off(t: LiveHarness) -> None:
    async def on_verify(
        verifier: MockVerifier, channel: int, session: Session, request: Verify, correct: Verdict
    ) -> None:
        (token,) = session.other(session.tokens)  # `other` picks a token that the target would not choose.
        other = replace(correct, token=token, digest=session.digest_of((*session.tokens, token))[:16])
        payload = encode_payload(other)
        verifier.peer.manual = True  # or a PONG would fill the gap
        await verifier.peer.raw(_header(len(payload) + 1, MessageType.VERDICT, channel) + payload, "one byte short")
        await trio.sleep(0.1)
        await verifier.peer.hang_up()

    await run_with_verifiers(t, solo_session(t, max_tokens=4), [{"twist": on_verify}, {}], max_drafters=0)


# ---------------------------------------------------------------- further cases


@live_case("client/byte-by-byte", "A stream that arrives byte by byte is accepted", "F-4", "S-8")
async def byte_by_byte(t: LiveHarness) -> None:
    serving = await serve(t)
    await serving.start(pieces=1)
    await serving.send_all(pieces=1)
    await expect_accepted(serving)


@live_case("verifier/long-frames-slowly", "ASSIGN and VERIFY byte by byte", "F-4", "V-10")
async def slowly(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER)
    work = await assign(peer, await t.session(), pieces=1)
    await work.ask(work.session.ahead(2), pieces=1)
