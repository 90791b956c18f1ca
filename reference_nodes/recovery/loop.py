"""The one loop that repeats a part of a request, a session or an image, after the loss of a machine."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from dsdproto.wire.messages import PeerReport
from reference_nodes.cluster.availability import Availability, Need, who_can_serve
from reference_nodes.cluster.peer import Peer
from reference_nodes.cluster.view import after_leaving
from reference_nodes.polling import next_poll
from reference_nodes.running import Node

MAX_RECONNECTS = 5
"""Losses in a row without progress. A request that crashes its machine must not be sent forever."""
POLL_INTERVAL_S = 0.5
LOAD_DELAY_S = 2.0
"""Seconds without progress before the model is loaded elsewhere. A link that was only reset is back by then."""
LAYERS_TIMEOUT_S = 600.0
"""Maximum seconds by which loading the lost layers of a split model postpones the deadline."""

Loader = Callable[[str], Awaitable[None]]
"""Returns once some machine serves the named model, or none can load it. It raises nothing."""


def availability(node: Node, need: Need) -> Availability:
    """Return which of this node and its peers can serve the request."""
    own = Peer(node.hello, PeerReport(node=node.placement))
    return who_can_serve(need, [own, *map(after_leaving, node.reports.peers())])


def has_standby(node: Node, model: str) -> bool:
    """Return whether some machine is going to load the model or its missing layers, as while it moves to a pool."""
    found = availability(node, Need(model))
    return found.cause is None and bool(found.standbys)


@dataclass
class Recovery:
    """Counts the losses of one request, has its model loaded elsewhere, and waits for machines to return."""

    node: Node
    load: Loader | None
    num_losses: int = 0
    """machines or links lost since the last progress"""
    stalled_s: float = 0
    """seconds since the last progress, excluding loads and any time in which this process was paused"""
    _load_failed_with: set[bytes] | None = None
    """the peers with which a slow load last failed"""

    def note_progress(self) -> None:
        self.num_losses = 0
        self.stalled_s = 0
        self._load_failed_with = None

    def note_loss(self) -> bool:
        """Count a lost machine or link, and return whether the request may be sent again."""
        self.num_losses += 1
        return self.num_losses <= MAX_RECONNECTS

    async def retry(
        self,
        need: Need,
        attempt: Callable[[], Awaitable[bool]],
        timeout_s: float,
        *,
        load_at_once: bool = False,
        expects_peer: Callable[[], bool] = lambda: False,
    ) -> bool:
        """Call ``attempt`` whenever the cluster may have changed, until it returns True. Return False on timeout.

        :param timeout_s: 0 tries only the machines that are there. Loading a model does not count.
        :param load_at_once: do not wait :data:`LOAD_DELAY_S` for the lost machine.
        :param expects_peer: while this returns True, the timeout is postponed.
        """
        deadline = self.stalled_s + timeout_s
        while True:
            await self.load_if_lost(need.model, at_once=load_at_once or self.stalled_s >= deadline)
            if await attempt():
                return True
            if timeout_s and self.stalled_s < LAYERS_TIMEOUT_S and availability(self.node, need).is_loading:
                deadline = self.stalled_s + timeout_s
            if self.stalled_s >= deadline and not expects_peer():
                return False
            await self.poll(self.node.peers.wait_for_change)

    async def load_if_lost(self, model: str, at_once: bool = False) -> None:
        """Have another machine load the model, if its last verifier has been gone for long enough."""
        if self.load is None or not (at_once or self.stalled_s >= LOAD_DELAY_S) or not self.node.has_lost(model):
            return
        if self._load_failed_with != self._peers():
            start = trio.current_time()
            await self.load(model)
            # Repeating it with the same machines would postpone the deadline again and again.
            if self.node.has_lost(model) and trio.current_time() > start + POLL_INTERVAL_S:
                self._load_failed_with = self._peers()

    async def poll(self, wait: Callable[[], Awaitable[None]]) -> None:
        """Call ``wait`` for at most one poll interval, which counts as stalled."""
        start = trio.current_time()
        with trio.move_on_at(next_poll(POLL_INTERVAL_S)):
            await wait()
        self.stalled_s += min(trio.current_time() - start, POLL_INTERVAL_S)

    def _peers(self) -> set[bytes]:
        return {link.peer_id for link in self.node.links_to()}
