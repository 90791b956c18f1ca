"""Index of the token prefixes that each verifier has cached, such as system prompts and earlier chat turns.

A leader uses it to route a new session to a verifier that has its prefix, or to name that verifier as a download
source. It stores only digests, one per :data:`~dsdproto.registry.STATE_BLOCK` tokens, and they differ between cache
domains (SPEC.md, clause V-20).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import islice

from dsdproto.policy._bounds import largest_holder
from dsdproto.registry import DEFAULT_RETENTION_S, STATE_BLOCK
from dsdproto.state.names import names_from

RETENTION_S = float(DEFAULT_RETENTION_S)
"""Seconds for which a verifier may cache an unused prefix (clause V-20)."""
MAX_INDEXED_TOKENS = 512 * STATE_BLOCK
"""Maximum number of leading tokens indexed per sequence. Hashing this many takes about 2 ms."""
MAX_BLOCKS = 1 << 13
"""Maximum number of blocks in the index, about 3 MB."""


@dataclass(slots=True)
class SharedPrefixes:
    """Cached prefixes and the nodes that hold them, in least recently used order."""

    _holders: dict[bytes, dict[bytes, float]] = field(default_factory=dict)
    """digest of a prefix up to the end of a block -> node id -> time at which it expires there"""
    _clients: dict[bytes, bytes] = field(default_factory=dict)
    """digest -> node id of the client that used it last"""
    _by_client: dict[bytes, dict[bytes, None]] = field(default_factory=dict)
    """client node id -> its digests, in the order of ``_holders``"""

    def note(
        self,
        node: bytes,
        domain: bytes,
        tokens: tuple[int, ...],
        now: float,
        client: bytes = b"",
        seconds: float = RETENTION_S,
    ) -> None:
        """Record that ``node`` has prefilled ``tokens`` for ``client``, or is about to. Valid for ``seconds``.

        A full index drops expired blocks first, then the oldest blocks of the client that has the most.
        """
        for digest in reversed(
            [*names_from(domain, tokens[:MAX_INDEXED_TOKENS])]
        ):  # so that the last blocks are evicted first
            nodes = self._remove(digest)
            nodes[node] = max(nodes.get(node, now), now + seconds)
            self._holders[digest] = {other: until for other, until in nodes.items() if now < until}
            self._clients[digest] = client
            self._by_client.setdefault(client, {})[digest] = None
        while len(self._holders) > MAX_BLOCKS and now >= max(
            self._holders[oldest := next(iter(self._holders))].values()
        ):
            self._remove(oldest)
        while len(self._holders) > MAX_BLOCKS:
            largest = largest_holder([(each, len(digests)) for each, digests in self._by_client.items()])
            for digest in [*islice(self._by_client[largest], len(self._holders) - MAX_BLOCKS)]:
                self._remove(digest)

    def _remove(self, digest: bytes) -> dict[bytes, float]:
        if (client := self._clients.pop(digest, None)) is not None:
            del self._by_client[client][digest]
            if not self._by_client[client]:
                del self._by_client[client]
        return self._holders.pop(digest, {})

    def held(self, domain: bytes, tokens: tuple[int, ...], now: float) -> dict[bytes, int]:
        """Return the number of leading positions of ``tokens`` that each node has cached, in whole blocks."""
        cached: dict[bytes, int] = {}
        for number, digest in enumerate(names_from(domain, tokens[:MAX_INDEXED_TOKENS]), 1):
            nodes = [node for node, until in self._holders.get(digest, {}).items() if now < until]
            if not nodes:
                break
            cached.update(dict.fromkeys(nodes, STATE_BLOCK * number))
        return cached
