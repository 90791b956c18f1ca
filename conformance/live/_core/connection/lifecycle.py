"""Edge cases of section 9.1: handshake timeouts, closing a connection, and duplicate links in either order."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.links import refused_hello
from conformance.live._kit.peer import CHUNK, Peer, described
from conformance.live._kit.register import NODE_DIALS, link_case
from conformance.live._kit.sessions import flip_last_bit
from conformance.reach.pki import Identity
from conformance.verdict import Failed, Skipped
from dsdproto.registry import ErrorCode, MessageType, Role
from dsdproto.wire.codec import encode_message
from dsdproto.wire.frames import encode_frame
from dsdproto.wire.messages import Error, Goodbye, Ping, Pong, Ready, StatusRequest

OPEN_TIMEOUT_S, GRACE_S = 10.0, 3.0
"""The handshake timeout of clause C-5, which the suite's timeout factor does not scale, and the allowed lateness."""
TRICKLE_INTERVAL_S = 0.5
"""Seconds between the bytes of a peer that never finishes its message."""
LONG_RECORD = bytes.fromhex("1603033000")
"""Header of a TLS handshake record of 12288 bytes."""
HEARTBEAT_MS, UNREADY_WAIT_S = 200, 0.35
"""A heartbeat interval in milliseconds, and a wait in seconds that is long enough for a PING to be due."""
REDIAL_WAIT_S = 1.5
"""Seconds within which a node that considers its link lost is likely to redial."""


# ---------------------------------------------------------------- handshake timeouts


async def _expect_close(t: LiveHarness, stream: trio.SocketStream, trickle: bool) -> None:
    """Check that the node closes a connection whose TLS handshake never completes. No ERROR can be sent on it."""
    seconds = OPEN_TIMEOUT_S + t.trial.seconds(GRACE_S)
    async with stream:
        with trio.move_on_after(seconds) as waiting, suppress(trio.BrokenResourceError):
            await stream.send_all(LONG_RECORD if trickle else b"")
            while True:
                with trio.move_on_after(TRICKLE_INTERVAL_S):
                    while await stream.receive_some(CHUNK):
                        pass
                    return
                await stream.send_all(b"\1" if trickle else b"")
    if waiting.cancelled_caught:
        what = "whose TLS handshake arrives byte by byte" if trickle else "that never starts TLS"
        got = f"open after {seconds:.0f} s"
        raise Failed("C-5", f"a connection {what} stays open", "closed after 10 s", got, timed=True)


async def _expect_timeout(peer: Peer) -> None:
    within = GRACE_S + OPEN_TIMEOUT_S / peer.trial.seconds(1.0)  # Only the grace period is scaled.
    await peer.refused(0, "C-5", ErrorCode.HANDSHAKE_TIMEOUT, within=within)


async def _trickle_hello(peer: Peer) -> None:
    """Send HELLO one byte at a time, too slowly to finish before the handshake timeout."""
    for byte in encode_frame(int(MessageType.HELLO), 0, peer.greased(peer.hello)):
        await trio.sleep(TRICKLE_INTERVAL_S)
        if peer.judge.left:  # The node has sent GOODBYE or a fatal ERROR.
            return
        await peer.raw(bytes((byte,)), "one byte of HELLO")


@link_case(
    "never-open",
    "A connection is closed after 10 s if the peer is silent before or after TLS, omits READY or trickles bytes",
    "C-5",
    waits=OPEN_TIMEOUT_S,
)
async def handshake_times_out(t: LiveHarness) -> None:
    silent, unready, slow = [await t.connect(greet=False, name=name) for name in ("silent", "unready", "slow")]
    async with trio.open_nursery() as nursery:
        for peer in (silent, unready, slow):
            await peer.meet()  # Receive the node's HELLO.
            nursery.start_soon(_expect_timeout, peer)
        await unready.say_hello()
        t.nursery.start_soon(_trickle_hello, slow)
        for trickle in (False, True):
            nursery.start_soon(_expect_close, t, await t.site.dial.tcp(t.trial.seconds()), trickle)


@link_case(
    "dials-and-gets-no-tls", "A dialer times out a stalled TLS handshake", "C-5", needs=NODE_DIALS, waits=OPEN_TIMEOUT_S
)
async def dials_and_gets_no_tls(t: LiveHarness) -> None:
    await _expect_close(t, await t.knock(), trickle=True)  # Accepts the TCP connection that the node dials.


@link_case(
    "dials-and-gets-no-ready", "A dialer times out if no READY arrives", "C-5", needs=NODE_DIALS, waits=OPEN_TIMEOUT_S
)
async def dials_and_gets_no_ready(t: LiveHarness) -> None:
    await _expect_timeout(await _all_but_ready(t, dials=True))


# ---------------------------------------------------------------- before READY


async def _all_but_ready(t: LiveHarness, dials: bool, heartbeat_ms: int = 600_000) -> Peer:
    """Complete the handshake except for the suite's READY. If ``dials``, the node under test is the dialer."""
    peer = await (t.accept if dials else t.connect)(greet=False, heartbeat_ms=heartbeat_ms)
    if dials:
        await peer.say_hello()
        await peer.meet()
        await peer.expect(Ready, 0, "C-3")
    else:
        await peer.meet()
        await peer.say_hello()
    return peer


async def _waits_for_ready(t: LiveHarness, dials: bool) -> None:
    peer = await _all_but_ready(t, dials, HEARTBEAT_MS)
    num_handshake_frames = 2 if dials else 1
    await trio.sleep(UNREADY_WAIT_S)
    for arrival in peer.arrivals[num_handshake_frames:]:
        if not isinstance(arrival.message, Error):
            got = described(arrival.message) if arrival.message else f"type {arrival.frame.type:#04x}"
            raise Failed("C-4", "the node sends traffic before it has received READY", "nothing", got)
    await peer.grease()  # Before READY, even a frame of a reserved (GREASE) type must be refused.
    await peer.refused(0, "C-4", ErrorCode.MESSAGE_UNEXPECTED, ErrorCode.HEARTBEAT_TIMEOUT)


async def _closes_on_early_error(t: LiveHarness, dials: bool) -> None:
    peer = await _all_but_ready(t, dials)
    await peer.send(Error(code=int(ErrorCode.INTERNAL), clause="E-7", text="made up by the suite"))
    await peer.over("E-6", within=GRACE_S)  # Wait for the connection to close.
    t.trial.expect("E-6", "the node must not reply to an ERROR sent in place of READY", [], peer.waiting(0))


def _register_both_sides(
    name: str, title: str, clause: str, check: Callable[..., Awaitable[None]], dialers: tuple[Role, ...]
) -> None:
    link_case(name, f"An acceptor {title}", clause)(partial(check, dials=False))
    link_case(f"dials-and-{name}", f"A dialer {title}", clause, roles=dialers, needs=NODE_DIALS)(
        partial(check, dials=True)
    )


# A client is included because it sends as soon as it considers a link open.
_register_both_sides(
    "waits-for-ready", "allows no other traffic before READY", "C-4", _waits_for_ready, (Role.VERIFIER, Role.CLIENT)
)
_register_both_sides(
    "is-refused", "closes silently after an early ERROR", "E-6", _closes_on_early_error, (Role.VERIFIER,)
)


@link_case(
    "nearly-right", "Node id, cluster, version and digest are refused if they are off by one", "C-5", "C-6", "C-7"
)
async def off_by_one_is_refused(t: LiveHarness) -> None:
    me, beyond = t.identity(), (await t.hello()).version_max + 1
    await refused_hello(t, "C-5", ErrorCode.IDENTITY_MISMATCH, identity=me, node_id=flip_last_bit(me.node_id))
    await refused_hello(t, "C-5", ErrorCode.CLUSTER_MISMATCH, cluster=flip_last_bit(me.cluster))
    await refused_hello(t, "C-7", ErrorCode.VERSION_UNSUPPORTED, version_min=beyond, version_max=beyond)
    peer = await _all_but_ready(t, dials=False)
    await peer.say_ready(flip_last_bit(peer.negotiated()))
    await peer.refused(0, "C-6", ErrorCode.NEGOTIATION_MISMATCH)


# ---------------------------------------------------------------- closing


@link_case(
    "last-words", "After its ERROR or GOODBYE a node sends nothing and closes", "C-1", "C-2", "C-13", "C-14", "E-6"
)
async def silent_after_close(t: LiveHarness) -> None:
    """Both links end with requests unanswered. The peer's read loop detects anything sent after the end."""
    requests = encode_message(0, StatusRequest()) + encode_message(0, Ping(sequence=1))
    identity, instance = t.identity("twin"), t.rng.randbytes(8)
    first = await t.connect(identity=identity, instance=instance)
    first.closes = False  # The node must close the connection without waiting for the suite.
    second = await t.connect(identity=identity, instance=instance)
    second.closes = False
    await first.expect(Goodbye, 0, "C-14")
    await first.raw(requests, "cross the GOODBYE")
    await second.raw(requests + encode_message(0, Pong(sequence=77)) + requests, "an invalid PONG between requests")
    await second.over("E-6")
    await first.over("C-13")


# ---------------------------------------------------------------- duplicate connections ("twins" in case titles)


async def _duplicate_identity(t: LiveHarness, lower: bool) -> tuple[Identity, bytes]:
    """Return an identity whose node id is lower (or higher) than that of the node under test, and an instance id."""
    node_id = (await t.hello()).node_id
    if node_id[0] == (0 if lower else 255):
        raise Skipped("this case needs a peer id below or above the node's, whose id is too near the range's end")
    return t.site.dial.authority.identity("twin", fits=lambda found: (found < node_id) == lower), t.rng.randbytes(8)


@link_case("twins-by-ready", "The twin with the later READY is newer; a link with another key is not a twin", "C-14")
async def later_ready_wins(t: LiveHarness) -> None:
    identity, instance = t.identity("twin"), t.rng.randbytes(8)
    other = await t.connect(instance=instance, name="same-instance")
    late = await t.connect(identity=identity, instance=instance, name="ready-late", greet=False)
    await late.meet()
    await late.say_hello()
    early = await t.connect(identity=identity, instance=instance, name="ready-early")
    await early.alive("C-14")  # A PING round trip shows that the node has processed this handshake.
    if late.ended or late.unread:
        raise Skipped("cannot test READY order: the node reacts to a duplicate connection before its READY")
    await late.say_ready()
    await late.expect(Ready, 0, "C-14")
    await early.expect(Goodbye, 0, "C-14")
    await late.alive("C-14")
    await other.alive("C-14")


async def _outbound_finishes_last(t: LiveHarness, lower: bool) -> None:
    """The link that the node under test dialed completes its handshake last."""
    identity, instance = await _duplicate_identity(t, lower)
    outbound = await t.accept(identity=identity, instance=instance, name="dialed-by-node", greet=False)
    inbound = await t.connect(identity=identity, instance=instance, name="dialed-by-suite")
    await inbound.alive("T-8")
    try:
        await outbound.greet()
    except Failed:
        if outbound.ended:  # The node may abandon a connection that is not yet a link.
            return await inbound.alive("C-14")
        raise
    survivor, closed = (inbound, outbound) if lower else (outbound, inbound)
    await closed.expect(Goodbye, 0, "C-14")
    await survivor.alive("C-14")


for _whose, _lower in (("higher", False), ("lower", True)):
    link_case(
        f"dials-a-slow-{_whose}-twin",
        f"Twins are resolved after HELLO, keeping the link that the lower node id dialed (the peer's is {_whose})",
        "C-14",
        "T-8",
        needs=NODE_DIALS,
    )(partial(_outbound_finishes_last, lower=_lower))


@link_case(
    "dials-no-twin-again",
    "An address is not redialed while there is a link to its node, whichever side dialed",
    "C-14",
    needs=NODE_DIALS,
    since="draft-4",
)
async def no_redial_while_connected(t: LiveHarness) -> None:
    identity, instance = await _duplicate_identity(t, lower=True)
    outbound = await t.accept(identity=identity, instance=instance, name="dialed-by-node")
    await outbound.alive("H-2")
    inbound = await t.connect(identity=identity, instance=instance, name="dialed-by-suite")
    await outbound.expect(Goodbye, 0, "C-14")
    with trio.move_on_after(REDIAL_WAIT_S):
        await trio.aclose_forcefully(await t.knock())
        await inbound.alive("C-14")
        raise Failed("C-14", "the node redials a peer to which it already has a link", "no connection", "one")
