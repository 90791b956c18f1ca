"""Scripts and limits for cases about a connection, which hold for every role."""

from __future__ import annotations

from typing import Any

import trio

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.hello import hello_of
from conformance.live._kit.leader.drafting import attach
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.peer import CHUNK, Peer
from conformance.live._kit.sessions import make_session
from conformance.reach.dial import why
from conformance.reach.pki import Identity
from conformance.verdict import Failed, Skipped
from dsdproto.errors import PeerError
from dsdproto.registry import GREASE_TYPES, ErrorCode, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import decode_message
from dsdproto.wire.frames import FrameDecoder, encode_frame
from dsdproto.wire.messages import Assign, Attach, Error, Hello, Open, Resume

BEAT_MS = 250
MAX_SLOWDOWN = 8.0
GREASE_TYPE = GREASE_TYPES[0]
GREASE_FRAME = encode_frame(GREASE_TYPE, 0, cbor.encode({}))
FATAL_FRAME = encode_frame(0xDE, 0, cbor.encode({}))
"""It has a private, even type, which a node refuses in connection scope (clause R-1)."""
BURST_FRAMES = 56
"""The burst of 64 frames that clause C-11 allows, less those that may be sent to reach a state."""
FLOOD_FRAMES = 1000
HANDSHAKE_TIMEOUT_S = 10.0
HANDSHAKE_PAYLOAD = 1 << 16


async def refused_hello(
    t: LiveHarness, clause: str, *codes: ErrorCode, payload: bytes | None = None, **changes: Any
) -> Error:
    """Dial, wait for HELLO, answer with a HELLO that must be refused. (READY goes along: a testee may judge late.)"""
    peer = await t.connect(greet=False, **changes)
    await peer.meet()
    await peer.say_hello(payload)
    await peer.say_ready()
    return await peer.refused(0, clause, *codes)


async def expect_dial_aborted(t: LiveHarness, identity: Identity, clause: str, what: str, **context: Any) -> None:
    """The testee says nothing to an acceptor that it must not trust. Under clause T-4 it may send one ERROR."""
    stream = trio.SSLStream(await t.knock(), identity.context(True, **context), server_side=True, https_compatible=True)
    t.trial.wire.event("acceptor", f"was dialed, presents: {what}")
    try:
        with trio.move_on_after(t.trial.seconds(2.0)):
            await stream.do_handshake()
            # In TLS 1.3 both sides may believe that they are done; what counts is that nothing is said.
            hello = Peer("acceptor", t.trial, stream, identity, _hello(t, identity), dialer=False)
            await hello.say_hello()
            data = b""
            while more := await stream.receive_some(CHUNK):
                data += more
                if clause == "T-4" and _may_be_a_refusal(data):
                    continue
                raise Failed(
                    clause, f"the node sends data to an acceptor that it must refuse ({what})", "nothing", data[:32]
                )
    except (trio.BrokenResourceError, OSError) as error:
        t.trial.wire.event("acceptor", why(error)[0])
    finally:
        await trio.aclose_forcefully(stream)


def _may_be_a_refusal(data: bytes) -> bool:
    """Whether the bytes are one ERROR with IDENTITY_MISMATCH on channel 0, or not a whole frame yet (clause E-1)."""
    decoder = FrameDecoder()
    try:
        said = [(frame.channel, decode_message(frame)) for frame in decoder.feed(data)]
    except PeerError:
        return False
    match said:
        case [(0, Error(code=ErrorCode.IDENTITY_MISMATCH))]:
            return not decoder.buffered
    return not said


def _hello(t: LiveHarness, identity: Identity) -> Hello:
    return hello_of(identity, t.rng, (int(t.usual_role),))


async def opening_message(t: LiveHarness) -> tuple[Role, Any]:
    """A message that opens a channel at the role under test, and the role that sends it."""
    match t.role:
        case Role.VERIFIER:
            session = await t.session()
            return Role.LEADER, Assign(session=session.id, contract=session.contract, committed=())
        case Role.DRAFTER:
            session = await t.session()
            values: dict[str, Any] = {"committed": (), "credit": 4, "window": 2, "width": 1}
            return Role.LEADER, Attach(session=session.id, contract=session.contract, **values)
        case Role.LEADER:
            session = make_session(t.rng, t.own_model())
            return Role.CLIENT, Open(session=session.id, contract=session.contract, max_drafters=0, origins=0)
        case Role.VOTER:
            return Role.CLIENT, Resume(session=t.rng.randbytes(16), position=3, digest=t.rng.randbytes(32))
    raise Skipped("this case does not apply to a client, because no peer opens channels to one")


async def connect_opener(t: LiveHarness) -> Peer:
    return await t.connect((await opening_message(t))[0])


async def open_channel(t: LiveHarness, peer: Peer) -> int:
    """A channel that is open and answered."""
    match t.role:
        case Role.VERIFIER:
            return (await assign(peer, await t.session())).channel
        case Role.DRAFTER:
            work = await attach(peer, await t.session(), await t.model(), credit=0)
            return work.channel
    raise Skipped("this case applies only to verifiers and drafters; other roles have separate cases")


async def connect_silent_peer(t: LiveHarness) -> tuple[Peer, float]:
    """A connection on which nothing is answered by itself, and its heartbeat interval in seconds: longer on a busy
    machine, where a node that is not run looks like one that is silent."""
    wanted = round(BEAT_MS * min(t.trial.slowness, MAX_SLOWDOWN))
    peer = await t.connect(heartbeat_ms=wanted, greet=False)
    peer.manual = True
    their = await peer.greet()
    return peer, min(wanted, their.limits.heartbeat_ms) / 1000
