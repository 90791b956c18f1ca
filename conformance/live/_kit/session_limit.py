"""Keep a test run within the number of sessions that a verifier or drafter can hold (clauses C-15, CH-5, D-2, V-9).

A node with a real model may have room for only a few. It can announce that in CAPACITY, or just answer OVERLOADED.
Either way, cases then open sessions one case at a time, and a case that needs more than the node holds is skipped.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import trio

from conformance.live._kit.peer import Peer
from conformance.trial import Trial
from conformance.verdict import Conclusion, Failed, Inconclusive, Skipped, leaves
from dsdproto.registry import ErrorCode
from dsdproto.wire.messages import Assigned, Attached, Capacity, Error

PARALLEL_CAPACITY = 32
"""Session capacity from which cases run in parallel."""
SETTLE_S = 0.1
"""Seconds for the node to notice that the previous case has closed its links."""


class SessionLimit:
    """What a run has learned about one node's capacity. ``peers`` is the live set of the run's connections to it."""

    def __init__(self, peers: Iterable[Peer]) -> None:
        self._peers = peers
        self._announced: int | None = None
        self._capacity_checked = self._low_capacity = False
        self._peak_sessions = 1
        """The most sessions that a single case has held. A node must accept at least one."""
        self._refused_at: dict[Trial, int] = {}
        """Number of sessions that each case held when it was last refused."""
        self._exclusive = trio.Semaphore(1)
        self._owner: Trial | None = None

    def _open_sessions(self, trial: Trial) -> int:
        """Count the channels that this test case has opened and the node has accepted."""
        peers = [peer for peer in self._peers if peer.trial is trial and not peer.ended]
        return sum(channel.mine and channel.answered for peer in peers for channel in peer.channels.open.values())

    def observe(self, peer: Peer, message: Any) -> None:
        """Learn from a message that the node sent to ``peer``."""
        match message:
            case Capacity(leaving_ms=None):
                self._announced = max(self._announced or 1, message.sessions + message.room)
                self._low_capacity |= self._announced < PARALLEL_CAPACITY
            case Assigned() | Attached():
                self._peak_sessions = max(self._peak_sessions, self._open_sessions(peer.trial))
            case Error(code=ErrorCode.OVERLOADED):
                self._refused_at[peer.trial] = self._open_sessions(peer.trial)

    async def take_turn(self, trial: Trial) -> None:
        """If capacity is scarce, wait until no other case uses the node. :meth:`leave` ends the turn."""
        if self._low_capacity and self._owner is not trial:
            with trial.paused():
                await self._exclusive.acquire()
                self._owner = trial
                await trio.sleep(SETTLE_S)

    async def reserve(self, peer: Peer) -> None:
        """Call before opening a session. Raises Skipped if it would exceed a limit that the node announced."""
        # Ping once to learn the capacity, unless the case handles PING itself.
        if not self._capacity_checked and not peer.manual:
            await peer.alive("H-2")  # CAPACITY follows READY, so it arrives before this PONG.
            self._capacity_checked = True
        await self.take_turn(peer.trial)
        assert peer.their is not None  # The node's HELLO.
        if peer.channels.opened_by(True) >= peer.their.limits.max_channels:
            raise Skipped(f"the case needs more than the {peer.their.limits.max_channels} channels HELLO allows (CH-5)")
        if self._announced is not None and self._open_sessions(peer.trial) >= self._announced:
            raise Skipped(f"the case needs more than the {self._announced} sessions that CAPACITY allows (C-15)")

    def excuse(self, trial: Trial, error: BaseException) -> Conclusion | None:
        """Return the verdict that replaces ``error``, if the case failed only because the node may be full."""
        sessions = self._refused_at.get(trial)
        if sessions is None or not all(isinstance(e, Failed) and "OVERLOADED" in e.finding.got for e in leaves(error)):
            return None
        if not trial.again:  # The second try runs alone.
            self._low_capacity |= self._peak_sessions < PARALLEL_CAPACITY
            return Inconclusive("the node was at its session limit, perhaps because of other test cases")
        # A node that refuses below what it held before has leaked sessions, so that failure stands.
        if sessions >= max(self._peak_sessions, self._announced or 0):
            return Skipped(f"the case needs more than the {sessions} sessions that the node has room for (D-2, V-9)")
        return None

    def leave(self, trial: Trial) -> None:
        """Call when a case has closed its links."""
        self._refused_at.pop(trial, None)
        if self._owner is trial:
            self._owner = None
            self._exclusive.release()
