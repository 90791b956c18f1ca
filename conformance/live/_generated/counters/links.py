"""Integer overflow cases for a connection: channel numbers, session count, PING sequences and the limits in HELLO.

Each drives a counter past ``boundary``, the lowest value that does not fit in a u8, u16 or i32.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import trio

from conformance.live._kit.client import run_stream, solo_session
from conformance.live._kit.counters import ShortSessions
from conformance.live._kit.dimensions import counter
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.serving import serve
from conformance.live._kit.peer import Peer
from conformance.live._kit.register import TESTED_ROLES
from conformance.live._kit.verifier import mock_verifier
from conformance.verdict import Inconclusive, Skipped
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire import messages as m

PING_INTERVAL_MS = 125
"""The shortest interval at which PINGs stay within the allowance of C-11."""
LAST_PING_ATTEMPT_S = 40.0  # Seconds into the case after which the PING count is not retried.
MIN_INTERVAL_MS = 50  # The heartbeat interval that remains if the node truncates the announced one.
QUIET_S = 0.3  # Seconds within which that truncated interval would cause a timeout.
RESPONDERS: tuple[Role, ...] = tuple(role for role in Role if role is not Role.CLIENT)


async def channel_numbers(t: LiveHarness, *, boundary: int) -> None:
    """Use channels on both sides of ``boundary``. The node must still tell closed ones from those never opened."""
    sessions = ShortSessions(t)
    peer = await sessions.connect()
    for lowest in (1, boundary - 15, boundary + 1):
        peer.skip_channels(lowest)
        await sessions.run(peer)
    error = m.Error(code=int(ErrorCode.COMPUTE_FAILED), clause="E-7", text="simulated by the suite")
    # Deliberately invalid, so exempt from the suite's own checks.
    await peer.send(error, boundary - 1, "on a closed channel", wild=True)
    await peer.alive("CH-4")
    await peer.send(error, 2 * boundary - 1, "on a channel that was never opened", wild=True)
    await peer.refused(0, "CH-4", ErrorCode.MESSAGE_UNEXPECTED)


async def session_count(t: LiveHarness, *, boundary: int) -> None:
    """Run more than ``boundary`` sessions on one link. A leader also opens this many channels to its verifier."""
    sessions = ShortSessions(t)
    peer = await sessions.connect()
    for _ in range(boundary + 2):
        await sessions.run(peer)


async def _connect_manually(t: LiveHarness, **hello: Any) -> Peer:
    peer = await t.connect(Role.DRAFTER, greet=False, **hello)
    peer.manual = True  # Stop answering PING automatically.
    await peer.greet()
    return peer


async def ping_sequence(t: LiveHarness, *, boundary: int) -> None:
    """If the suite stalls for four intervals, the node rightly closes the link, and the count starts over."""
    while t.trial.elapsed < LAST_PING_ATTEMPT_S:
        with suppress(Inconclusive):
            return await _count_pings(t, boundary)
    raise Skipped(f"this machine is too busy to keep a link with heartbeats of {PING_INTERVAL_MS} ms alive")


async def _count_pings(t: LiveHarness, boundary: int) -> None:
    peer = await _connect_manually(t, heartbeat_ms=PING_INTERVAL_MS)
    ping = await peer.expect(m.Ping, 0, "H-1")
    for _ in range(boundary):
        await peer.send(m.Pong(sequence=ping.sequence))
        wanted = (ping.sequence + 1) % (1 << 32)
        ping = await peer.expect(m.Ping, 0, "H-1")
        t.trial.expect("H-1", "`sequence` in PING does not increase by one", wanted, ping.sequence)


async def heartbeat_interval(t: LiveHarness, *, boundary: int) -> None:
    own_s = (await t.hello()).limits.heartbeat_ms / 1000
    if own_s <= QUIET_S:
        raise Skipped("the node's own heartbeat interval is too short to tell it from a truncated one (C-8)")
    began = trio.current_time()
    peer = await _connect_manually(t, heartbeat_ms=boundary + MIN_INTERVAL_MS)
    await trio.sleep(2 * QUIET_S)
    # H-1 does not forbid an early PING, so only a timeout counts.
    for arrival in peer.arrivals:
        if isinstance(arrival.message, m.Error) and arrival.at - began < 3 * own_s:
            t.trial.failed("H-3", "the node closes the link within four intervals", "no ERROR", arrival.message)


async def channel_limit(t: LiveHarness, *, boundary: int) -> None:
    if t.role is Role.CLIENT:
        await serve(t, max_channels=boundary)
    else:
        await mock_verifier(t, t.own_model(), connect={"max_channels": boundary})
        await run_stream(t, solo_session(t, max_tokens=1))


for _role in RESPONDERS:
    counter(_role, "channel", "Channel numbers", "CH-2 CH-4", channel_numbers, (8, 16, 32))
    counter(_role, "sessions", "Sessions on one link", "CH-2 CH-5 CH-8", session_count, (8,), timeout=180.0)
for _role in TESTED_ROLES:
    counter(_role, "ping", "PING sequences", "H-1", ping_sequence, (8,), waits=40.0, timeout=180.0)
    counter(_role, "heartbeat", "A peer's `heartbeat_ms`", "C-8 H-3", heartbeat_interval, (16,))
for _role in (Role.CLIENT, Role.LEADER):
    counter(_role, "max-channels", "A peer's `max_channels`", "CH-5 R-5", channel_limit, (8,))
