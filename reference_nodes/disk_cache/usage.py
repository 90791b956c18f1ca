"""The record at the end of a cache file: how much it was used, and by whom. No I/O.

Scores follow LRFU (Lee et al., 2001): each use adds a weight that decays exponentially. A score is the base-2
logarithm of their sum, scaled to the Unix epoch. So the order of two files changes only when one is used.
"""

from __future__ import annotations

import struct
from hashlib import sha256
from math import log2
from typing import NamedTuple
from zlib import crc32

from dsdproto.registry import MAX_RETENTION_S

HALF_LIFE_S = 3 * 3600.0
"""Age at which a use counts half."""
ANY_CLIENT = (1 << 256) - 1
_FIELDS = struct.Struct(">dd?32s")
USAGE_BYTES = _FIELDS.size + 4


class Usage(NamedTuple):
    """What eviction and clearing need to know without a file's key."""

    score: float
    retention_s: float = MAX_RETENTION_S
    """the longest that a session asked for"""
    pinned: bool = False
    """whether later checkpoints do not supersede it"""
    clients: int = ANY_CLIENT
    """a Bloom filter, since any number of clients can share a domain. A false match only deletes too much"""

    def pack(self) -> bytes:
        fields = _FIELDS.pack(self.score, self.retention_s, self.pinned, self.clients.to_bytes(32))
        return fields + crc32(fields).to_bytes(4)

    @classmethod
    def unpack(cls, data: bytes, expires: float) -> Usage:
        """Parse a file's last bytes. One without a record, or with a damaged one, counts as used once by any client."""
        if len(data) != USAGE_BYTES or crc32(data[:-4]).to_bytes(4) != data[-4:]:
            return cls(score_of(1.0, expires - MAX_RETENTION_S))
        score, retention_s, pinned, clients = _FIELDS.unpack_from(data)
        return cls(score, retention_s, pinned, int.from_bytes(clients))


def client_bits(client: bytes | None) -> int:
    """Return the Bloom filter of one node id. An unknown client matches all."""
    return ANY_CLIENT if client is None else sum(1 << bit for bit in {*sha256(client).digest()[:8]})


def score_of(weight: float, now: float) -> float:
    """Return the score of one use at this Unix time."""
    return log2(weight) + now / HALF_LIFE_S


def add_scores(one: float, other: float) -> float:
    return max(one, other) + log2(1 + 2 ** -abs(one - other))
