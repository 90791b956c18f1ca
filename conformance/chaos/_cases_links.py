"""Link cases that need control of the node's process: the suite stops it, suspends it or asks for its results."""

from __future__ import annotations

from typing import Any, cast

import trio

from conformance.case import Rung as SuiteLevel
from conformance.case import case
from conformance.chaos._clients import checked_outcomes, client_config
from conformance.chaos.town import Node
from conformance.chaos.town import Town as ChaosCluster
from conformance.live._kit.hello import hello_of
from conformance.live._kit.leader.serving import serve_over
from conformance.live._kit.peer import Peer, described
from conformance.reach.dial import Dial
from conformance.verdict import Failed, Inconclusive
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire.messages import Error, Goodbye, Open, Ping, Pong

HEARTBEAT_S = 0.4
"""Heartbeat interval in seconds."""


async def _connect_leader(t: ChaosCluster, node: Node, name: str, **hello: Any) -> Peer:
    """Connect a mock leader directly to the node, bypassing the fault proxy, so that sent data arrives at once."""
    assert node.address is not None
    identity = t.pool.authority.identity(name)
    stream = await Dial(*node.address, t.pool.authority).tls(identity, seconds=t.trial.seconds())
    peer = Peer(name, t.trial, stream, identity, hello_of(identity, t.rng, (Role.LEADER,), **hello), whom=node.name)
    t.peers.append(peer)
    t.nursery.start_soon(peer.read)
    await peer.greet()
    return peer


@case(
    "chaos/stopped-in-good-order", "A node that is stopped sends GOODBYE and closes the connection",
    clauses=("C-13",), rung=SuiteLevel.CHAOS, role=Role.VERIFIER, since="draft-4",
)  # fmt: skip
async def stopped(t: ChaosCluster) -> None:
    node = await t.node("v", Role.VERIFIER)
    peer = await _connect_leader(t, node, "leader")
    await peer.alive("H-2")
    await node.stop()
    last = (await peer.anything(0, "C-13", "GOODBYE")).message
    if not isinstance(last, Goodbye) and not (isinstance(last, Error) and last.code == ErrorCode.SHUTTING_DOWN):
        raise Failed("C-13", "a stopped node sent an unexpected last message", "GOODBYE", described(last))
    await peer.over("C-13")  # Wait for the connection to close.


@case(
    "chaos/process-stands-still", "A resumed process reads pending data and sends PING before it times out a peer",
    clauses=("H-3",), rung=SuiteLevel.CHAOS, role=Role.VERIFIER, since="draft-3",
)  # fmt: skip
async def suspended_process(t: ChaosCluster) -> None:
    """Suspend a node with two peers. One answers a PING meanwhile; the other has not been pinged and never answers."""
    node = await t.node("v", Role.VERIFIER, crashes=True)
    assert node.process is not None
    interval = HEARTBEAT_S * min(t.trial.slowness, 4.0)
    unpinged, pinged = [
        await _connect_leader(t, node, name, heartbeat_ms=round(1000 * interval)) for name in ("unasked", "asked")
    ]
    pinged.manual = True  # Stop answering PING automatically.
    pinged_active_at = t.trial.elapsed
    ping = await pinged.expect(Ping, 0, "H-1")
    unpinged_active_at = t.trial.elapsed
    await unpinged.alive("H-2")
    unpinged.manual = True
    with node.process.frozen():
        t.tell(node.name, "frozen")  # Log the event.
        if t.trial.elapsed > min(unpinged_active_at + 0.8 * interval, pinged_active_at + 2.5 * interval):
            raise Inconclusive("this machine was too slow to suspend the node between two heartbeats")
        await trio.sleep(interval)  # Let the suspension take effect.
        await pinged.send(Pong(sequence=ping.sequence))
        await trio.sleep(3.5 * interval)
        pinged.manual, resumed_at = False, trio.current_time()
    t.tell(node.name, "resumed")
    # Avoid `expect`, which tolerates a node that times out the suite after such a long silence.
    first = (await unpinged.anything(0, "H-3", "PING")).message
    if not isinstance(first, Ping):
        raise Failed("H-3", "a resumed node timed out a peer without sending PING", "PING", described(first))
    waited = (await unpinged.anything(0, "H-3", "HEARTBEAT_TIMEOUT")).at - resumed_at
    if waited < 0.9 * interval:
        reason = "a node resumed from suspension timed out its peer before the PONG was due"
        raise Failed("H-3", reason, f"{interval:g} s", f"{waited:.2f} s", timed=True)
    if pinged.judge.left:  # The node has sent GOODBYE or a fatal ERROR.
        reason = "a resumed node timed out a peer whose PONG had arrived"
        raise Failed("H-3", reason, "nothing", described(pinged.arrivals[-1].message), timed=True)


@case(
    "chaos/client-is-cut-short", "After ERROR, GOODBYE, a timeout or a lost link, a client reports no complete stream",
    clauses=("E-4",), rung=SuiteLevel.CHAOS, role=Role.CLIENT,
)  # fmt: skip
async def client_interrupted(t: ChaosCluster) -> None:
    session = t.session(max_tokens=12)
    client = await t.node("k", Role.CLIENT, session=client_config(session))
    served = []
    for how in ("error", "goodbye", "loss", "silence"):
        peer = await _connect_leader(t, client, how, heartbeat_ms=round(1000 * HEARTBEAT_S))
        server = await serve_over(cast(Any, t), peer)
        served.append(server.session)
        await server.start()
        await server.send(1)
        await peer.alive("H-2")
        if how == "error":
            await server.say(Error(code=0x7FFE, clause="L-4", text="unknown code, sent by the suite"))
        elif how == "silence":
            peer.manual = True
            await peer.over("H-3")
        else:
            await (peer.leave() if how == "goodbye" else peer.hang_up())
    for outcome in await checked_outcomes(client, session, served):
        if "finish" in outcome:
            raise Failed("E-4", "the client reported a stream without END as complete", "no `finish`", outcome)


@case(
    "chaos/client-prompt-too-long", "A client sends no OPEN that exceeds the leader's max_payload",
    clauses=("F-2",), rung=SuiteLevel.CHAOS, role=Role.CLIENT, since="draft-6",
)  # fmt: skip
async def prompt_too_long(t: ChaosCluster) -> None:
    client = await t.node("k", Role.CLIENT, session=client_config(t.session(prompt=(5,) * 22_000)))
    small = await _connect_leader(t, client, "small", max_payload=65536)
    large = await _connect_leader(t, client, "large")
    await large.opening(Open, "S-1")
    await small.alive("F-2")
    longest = max(len(arrival.frame.payload) for arrival in small.arrivals)
    if longest > 65536:
        raise Failed("F-2", "the client exceeds the leader's max_payload", 65536, longest)
