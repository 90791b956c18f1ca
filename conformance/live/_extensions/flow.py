"""Cases for connections that carry bulk data (section 9.5)."""

from __future__ import annotations

from conformance.case import Rung as SuiteLevel
from conformance.case import case
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.links import connect_silent_peer
from conformance.verdict import Failed
from dsdproto.registry import GREASE_TYPES, Role
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Ping, Pong


@case(
    "stage/alive-during-a-frame",
    "A stage sends something while a frame takes more than four heartbeat intervals to arrive",
    clauses=("FC-2",),
    rung=SuiteLevel.LIVE,
    role=Role.STAGE,
    needs=("SEQUENCES", "LAYERS"),
    since="draft-11",
)
async def alive_during_a_frame(t: LiveHarness) -> None:
    peer, interval_s = await connect_silent_peer(t)
    await peer.their_grease()
    before = len(peer.arrivals)
    await peer.raw(encode_message(0, Ping(sequence=9)), "one byte at a time", pieces=1, pause_s=0.5 * interval_s)
    while not any(isinstance(arrival.message, Pong) for arrival in peer.arrivals):
        await peer.anything(0, "H-2", "PONG")
    if not any(each.frame.type in GREASE_TYPES or isinstance(each.message, Ping) for each in peer.arrivals[before:]):
        text = "the stage stayed silent while it received a frame"
        raise Failed("FC-2", text, "a grease frame", "only PONG", timed=True)
