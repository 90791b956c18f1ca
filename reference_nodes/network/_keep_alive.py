"""Keep-alive requests for models that are loaded on demand (clause PL-12). No I/O."""

from __future__ import annotations

from collections.abc import Iterable

from dsdproto.wire.messages import KeepAlive
from reference_nodes.network._peer_reports import Peer

IDLE_UNLOAD_S = 300.0
"""Seconds after which an idle model is unloaded, unless a request says otherwise. Same as Ollama's default."""


class KeepAliveRequests:
    """Returns each request once, although it stays in its sender's reports for several seconds."""

    def __init__(self) -> None:
        self._seen: set[KeepAlive] = set()

    def take_new(self, peers: Iterable[Peer], own: Iterable[KeepAlive] = ()) -> list[KeepAlive]:
        """Return the requests of ``peers`` and of this node that were absent at the previous call."""
        current = [request for peer in peers if peer.report for request in peer.report.keep_alive]
        current.extend(own)
        new = [request for request in current if request not in self._seen]
        self._seen = set(current)
        return new
