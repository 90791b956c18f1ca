"""Cases for section 4.3: links inside a WebSocket, and join tokens with a WebSocket address. Both are optional.

After each negative case (``bracket=True``), the suite checks that the node still works normally.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import suppress

import trio
from wsproto import ConnectionType, events

from conformance.live._kit.authority import Guest, JoinerHarness, newcomer_case
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.hello import hello_of
from conformance.live._kit.leader.verifying import assign
from conformance.live._kit.peer import CHUNK, Peer
from conformance.live._kit.register import link_case
from conformance.live._kit.tunnel import PATH, SUBPROTOCOL, Tunnel
from conformance.reach.command import START_SECONDS
from conformance.reach.dial import why as describe_tls_error
from conformance.reach.pki import TLS_NAME, Flaw, Identity
from conformance.verdict import Failed, Unsupported

OTHER_SUBPROTOCOL = "dsdp.tls.2"
FORWARDED = b"x-forwarded-for"


async def _request_upgrade(
    t: LiveHarness, subprotocols: Sequence[str], headers: Sequence[tuple[bytes, bytes]] = ()
) -> tuple[Tunnel, events.AcceptConnection | None]:
    """Request a WebSocket upgrade. Return the stream and the node's response, or None for a refusal or timeout.

    The stream splits outgoing data at seeded random boundaries, and stays open until the case ends.
    """
    transport = await t.site.dial.tcp(t.trial.seconds())
    tunnel = Tunnel(transport, ConnectionType.CLIENT, t.trial.dice(f"{t.trial.source}/cuts"))
    t.nursery.start_soon(tunnel.hold)
    with trio.move_on_after(t.trial.seconds()):
        return tunnel, await tunnel.upgrade(t.site.dial.address, subprotocols, headers)
    return tunnel, None


async def _tunnel(t: LiveHarness) -> Tunnel:
    """Open a WebSocket. Raise Unsupported if the node accepts none."""
    tunnel, response = await _request_upgrade(t, [OTHER_SUBPROTOCOL, SUBPROTOCOL])
    if response is None:
        raise Unsupported(f"the node accepts no WebSocket at {PATH}")
    t.trial.expect("W-2", "the wrong subprotocol was selected", SUBPROTOCOL, response.subprotocol)
    t.trial.expect("W-1", "a WebSocket extension was negotiated", [], [each.name for each in response.extensions])
    return tunnel


def _inner_tls(tunnel: Tunnel, identity: Identity) -> trio.SSLStream[Tunnel]:
    return trio.SSLStream(tunnel, identity.context(False), server_hostname=TLS_NAME, https_compatible=True)


async def _handshake(t: LiveHarness, tunnel: Tunnel, clause: str) -> Peer:
    """Run the TLS and DSDP handshakes inside the WebSocket, and return the connected mock peer."""
    identity = t.identity()
    stream = _inner_tls(tunnel, identity)
    try:
        with trio.fail_after(t.trial.seconds()):
            await stream.do_handshake()
    except (trio.BrokenResourceError, trio.TooSlowError) as error:
        timed = isinstance(error, trio.TooSlowError)
        raise Failed(
            clause, "no TLS handshake inside the WebSocket", "TLS", describe_tls_error(error)[0], timed=timed
        ) from error
    peer = Peer("tunnel", t.trial, stream, identity, hello_of(identity, t.rng, (int(t.usual_role),)))
    t.peers.append(peer)
    t.nursery.start_soon(peer.read)
    await peer.greet()
    return peer


@link_case("websocket", "A session runs over a WebSocket with arbitrary message boundaries", "W-1", "W-2")
async def session_over_websocket(t: LiveHarness) -> None:
    assignment = await assign(await _handshake(t, await _tunnel(t), "W-1"), await t.session())
    await assignment.ask()  # Run one VERIFY round and check its verdict.
    await assignment.ask(assignment.session.drafts(2))


@link_case("websocket-text", "A text message ends the connection", "W-1", bracket=True)
async def text_message(t: LiveHarness) -> None:
    tunnel = await _tunnel(t)
    peer = await _handshake(t, tunnel, "W-1")
    await peer.alive("H-2")  # A PING must be answered.
    await tunnel.send_events(events.TextMessage("text"))
    await peer.over("W-1")  # Wait for the connection to close.


@link_case("websocket-of-another-kind", "A WebSocket without the subprotocol is refused", "W-2", bracket=True)
async def wrong_subprotocol(t: LiveHarness) -> None:
    await _handshake(t, await _tunnel(t), "W-1")
    for offered in ([], [OTHER_SUBPROTOCOL]):
        # A client library would reject a subprotocol that it did not offer, so read the HTTP status directly.
        request = (
            f"GET {PATH} HTTP/1.1\r\nHost: {t.site.dial.address}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            f"Sec-WebSocket-Key: {'A' * 22}==\r\nSec-WebSocket-Version: 13\r\n"
            + "".join(f"Sec-WebSocket-Protocol: {each}\r\n" for each in offered)
        )
        async with await t.site.dial.tcp(t.trial.seconds()) as transport:
            with suppress(trio.BrokenResourceError), trio.move_on_after(t.trial.seconds()):
                await transport.send_all(f"{request}\r\n".encode())
                if (await transport.receive_some(CHUNK)).startswith(b"HTTP/1.1 101"):
                    raise Failed("W-2", f"a WebSocket with the subprotocols {offered} is accepted", "a refusal", "101")


@link_case(
    "websocket-stranger",
    "Inside a WebSocket, a certificate from another cluster is refused regardless of X-Forwarded-For",
    "W-3",
    "W-4",
    bracket=True,
)
async def foreign_certificate(t: LiveHarness) -> None:
    await _handshake(t, await _tunnel(t), "W-1")
    identity = t.site.dial.authority.identity("stranger", Flaw.FOREIGN)
    for clause, headers in (("W-3", []), ("W-4", [(FORWARDED, b"127.0.0.1")])):
        tunnel, response = await _request_upgrade(t, [SUBPROTOCOL], headers)
        with suppress(trio.BrokenResourceError), trio.move_on_after(t.trial.seconds()):
            if response is not None and (data := await _inner_tls(tunnel, identity).receive_some(CHUNK)):
                raise Failed(clause, "the node sends data to a node of another cluster", "nothing", data[:32])


@link_case("websocket-hint", "A node gets its link even if X-Forwarded-For is not an address", "W-4")
async def invalid_forwarded_for(t: LiveHarness) -> None:
    await _handshake(t, await _tunnel(t), "W-1")
    tunnel, response = await _request_upgrade(t, [SUBPROTOCOL], [(FORWARDED, b"unknown")])
    if response is None:
        raise Failed("W-4", "the node refuses a WebSocket request because of its X-Forwarded-For header", "101", "none")
    await (await _handshake(t, tunnel, "W-4")).alive("W-4")


# ---------------------------------------------------------------- joining nodes


async def _read_upgrade(t: JoinerHarness, joiner: Guest, transport: trio.SocketStream) -> Tunnel:
    """Read the joining node's WebSocket request. If it skips that address, it must join at the next one."""
    tunnel = Tunnel(transport, ConnectionType.SERVER, t.rng)
    request = None
    with trio.move_on_after(t.trial.seconds(START_SECONDS)):
        if await transport.socket.recv(1, socket.MSG_PEEK) != b"G":
            await _admit(t, joiner, transport)
            raise Unsupported("this case does not apply: the joining node skips WebSocket addresses")
        request = await tunnel.next_event()
    if not isinstance(request, events.Request):
        raise Failed("W-5", "the joining node does not request a WebSocket", "a request", "none", timed=True)
    t.trial.expect("W-5", "the joining node requests the wrong path", PATH, request.target)
    t.trial.expect("W-2", f"the joining node does not offer {SUBPROTOCOL}", True, SUBPROTOCOL in request.subprotocols)
    return tunnel


async def _admit(t: JoinerHarness, joiner: Guest, transport: trio.abc.Stream) -> None:
    """Act as the certificate authority: read the node's JOIN, accept it, and check that the node reports success."""
    connection, join = await joiner.asks(transport)
    await connection.send(t.answer(join))
    await connection.close()
    await joiner.joined("W-5", "the joining node was admitted but does not report success")


@newcomer_case(
    "websocket", "A node joins through the WebSocket address in its token", "W-5", "W-1", "W-2", extension="websocket"
)
async def joins(t: JoinerHarness) -> None:
    # The join token lists the suite's address twice: first as a WebSocket address, then as a plain one.
    async with t.invited("ws/", "") as joiner, await joiner.dials() as transport:
        tunnel = await _read_upgrade(t, joiner, transport)
        await tunnel.send_events(events.AcceptConnection(SUBPROTOCOL))
        await _admit(t, joiner, tunnel)


@newcomer_case(
    "websocket-of-another-kind",
    "If the subprotocol is not selected, a joining node sends nothing and tries the next address",
    "W-5",
    "W-2",
    extension="websocket",
)
async def tries_next_address(t: JoinerHarness) -> None:
    async with t.invited("ws/", "") as joiner:
        async with await joiner.dials() as transport:
            tunnel = await _read_upgrade(t, joiner, transport)
            await tunnel.send_events(events.AcceptConnection())
            with trio.move_on_after(t.trial.seconds()):
                if data := await tunnel.receive_some():
                    raise Failed("W-2", "the joining node uses a WebSocket with no subprotocol", "nothing", data[:32])
        await _admit(t, joiner, await joiner.dials("W-5"))
