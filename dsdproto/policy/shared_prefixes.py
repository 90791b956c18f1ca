"""Which nodes have read texts that others begin with: a system prompt, or what was said before in a chat.

A leader remembers that of its sessions, so that new ones go where their beginning is, or have it fetched from there.
Only digests of texts are kept, one for every :data:`~dsdproto.registry.STATE_BLOCK` tokens, and they differ from domain
to domain (SPEC.md, clause V-20).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import islice

from dsdproto.policy._bounds import largest_holder
from dsdproto.registry import STATE_BLOCK
from dsdproto.state.names import names_from

KEPT = 600.0
"""Seconds for which a verifier may keep what nobody uses (clause V-20)."""
LONGEST = 512 * STATE_BLOCK
"""Tokens of a text that count, from its beginning: digesting so many takes some 2 ms."""
MOST = 1 << 13
"""Blocks that are remembered in all: some 3 MB."""


@dataclass(slots=True)
class SharedPrefixes:
    """Beginnings of texts and who has them, the one that was used last at the end."""

    _seen: dict[bytes, dict[bytes, float]] = field(default_factory=dict)
    """digest of a text up to the end of a block -> node id -> when it had that last"""
    _clients: dict[bytes, bytes] = field(default_factory=dict)
    """digest -> node id of the client that used it last"""
    _shares: dict[bytes, dict[bytes, None]] = field(default_factory=dict)
    """the same by client, each in the order of ``_seen``"""

    def note(self, node: bytes, domain: bytes, tokens: tuple[int, ...], now: float, client: bytes = b"") -> None:
        """``node`` has read ``tokens`` for ``client``, or is about to.

        A full index drops what has expired, and then the oldest blocks of the client that has most.
        """
        for name in reversed([*names_from(domain, tokens[:LONGEST])]):  # of a text the end is forgotten first
            nodes = self._remove(name)
            self._seen[name] = {other: at for other, at in nodes.items() if now < at + KEPT} | {node: now}
            self._clients[name] = client
            self._shares.setdefault(client, {})[name] = None
        while len(self._seen) > MOST and now >= max(self._seen[oldest := next(iter(self._seen))].values()) + KEPT:
            self._remove(oldest)
        while len(self._seen) > MOST:
            largest = largest_holder([(each, len(names)) for each, names in self._shares.items()])
            for name in [*islice(self._shares[largest], len(self._seen) - MOST)]:
                self._remove(name)

    def _remove(self, name: bytes) -> dict[bytes, float]:
        if (client := self._clients.pop(name, None)) is not None:
            del self._shares[client][name]
            if not self._shares[client]:
                del self._shares[client]
        return self._seen.pop(name, {})

    def held(self, domain: bytes, tokens: tuple[int, ...], now: float) -> dict[bytes, int]:
        """How many leading positions of a text each node has, by node id; whole blocks alone count."""
        held: dict[bytes, int] = {}
        for number, name in enumerate(names_from(domain, tokens[:LONGEST]), 1):
            nodes = [node for node, at in self._seen.get(name, {}).items() if now < at + KEPT]
            if not nodes:
                break
            held.update(dict.fromkeys(nodes, STATE_BLOCK * number))
        return held


Fronts = SharedPrefixes
"""The name that it had."""
