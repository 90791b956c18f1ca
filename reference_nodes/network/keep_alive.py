"""Idle timeouts of models that are loaded on demand (clause PL-12). No I/O."""

from __future__ import annotations

from collections.abc import Iterable

from dsdproto.wire.messages import KeepAlive
from reference_nodes.cluster.peer import Peer

IDLE_UNLOAD_S = 300.0
"""Seconds after which an idle model is unloaded, unless a request says otherwise. Same as Ollama's default."""


class IdleTimers:
    """When each loaded model is due to be unloaded. All times are in seconds, and models are given by name."""

    def __init__(self) -> None:
        self.last_used: dict[str, float] = {}
        self.keep_alive_s: dict[str, float] = {}
        self._seen: set[KeepAlive] = set()

    def track(self, loaded: Iterable[str]) -> None:
        """Set the models that requests apply to. One that is loaded again starts with the default keep-alive."""
        self.keep_alive_s = {name: self.keep_alive_s.get(name, IDLE_UNLOAD_S) for name in loaded}

    def restart(self, name: str, seconds: float, now: float) -> None:
        """Restart a model's timer with a new keep-alive, if it is tracked."""
        if name in self.keep_alive_s:
            self.keep_alive_s[name] = seconds
            self.last_used[name] = now

    def apply(self, now: float, peers: Iterable[Peer], own: Iterable[KeepAlive] = ()) -> None:
        """Apply each request of ``peers`` and of this node once, although it is reported for several seconds."""
        current = [request for peer in peers if peer.report for request in peer.report.keep_alive]
        current.extend(own)
        for request in current:
            if request not in self._seen:
                self.restart(request.name, request.seconds, now)
        self._seen = set(current)

    def deadline(self, name: str) -> float:
        """Return when a model is unloaded if it stays idle."""
        return self.last_used[name] + self.keep_alive_s.get(name, IDLE_UNLOAD_S)
