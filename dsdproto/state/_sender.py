"""Sending side of a KV cache transfer: list the available blocks, then send them (SPEC.md, ST-4, ST-5).

Digests are sent first, so that the receiver knows what to expect. The first blocks stay buffered. The others
are exported from the model again when they are due. If one was evicted by then, the transfer ends, and the receiver
computes the rest. The receiver controls the flow by granting bytes.

::

    FETCH --> digests of all names --> HELD --> block after block, as granted --> waits --> DONE, from either side
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from dsdproto.effects import Key
from dsdproto.errors import PeerError
from dsdproto.registry import DIGEST_BYTES, MAX_PART, ErrorCode
from dsdproto.state._receiver import ABSENT
from dsdproto.wire.messages import Fetch, Grant, Held, Part

MAX_TRANSFERS = 8
"""Maximum concurrent transfers. Each download uses two."""
MAX_QUEUED_BYTES = 1 << 18
"""Maximum bytes that one transfer queues on a link at a time."""
READ_AHEAD_BLOCKS = 2
"""Blocks that a transfer holds in memory while sending: the current one and the next."""
MAX_BUFFERED_BYTES = 16 << 20
"""Maximum bytes of blocks that a transfer buffers between computing their digests and sending them. One always fits."""
IDLE_TIMEOUT_S = 10.0
"""Seconds after which a transfer ends if the receiver has neither sent a message nor read any data."""


def split_names(names: bytes) -> tuple[bytes, ...]:
    """Return the block names of a FETCH."""
    return tuple([names[at : at + DIGEST_BYTES] for at in range(0, len(names), DIGEST_BYTES)])


@dataclass(slots=True)
class Transfer:
    """State of the upload for one FETCH."""

    names: tuple[bytes, ...]
    """hashes that identify the requested blocks"""
    until: int
    """flow control limit: total bytes that the receiver has granted"""
    heard: float
    """when the receiver last sent a message or read data"""
    digests: list[bytes] = field(default_factory=list)
    """digests computed so far, in the order of ``names``"""
    sent: int = 0
    _next: int = 0
    """index in ``names`` of the next block to send"""
    _blocks: deque[memoryview] = field(default_factory=deque)
    """blocks queued for sending; the first may be partly sent"""
    _buffered: dict[int, bytes] = field(default_factory=dict)
    """buffered blocks, by index in ``names``"""
    checkpoint: bool = False
    """whether the first available checkpoint is sent instead of the blocks (clause CP-2)"""

    @property
    def announced(self) -> bool:
        """Whether all digests are known, so that HELD has been or can be sent."""
        return len(self.digests) == len(self.names)

    def wanted(self) -> bytes | None:
        """Return the name of the block to export from the model next, if any."""
        if not self.announced:
            return self.names[len(self.digests)]
        self._fill()
        ahead = sum([len(block) for block in self._blocks])
        enough = len(self._blocks) >= READ_AHEAD_BLOCKS or self.sent + ahead >= self.until
        if enough or self._next == len(self.names) or self._next in self._buffered:
            return None
        return self.names[self._next]

    def _fill(self) -> None:
        """Queue buffered blocks and skip absent ones, up to the next block that needs an export."""
        while self._next < len(self.names):
            if self._next in self._buffered and len(self._blocks) < READ_AHEAD_BLOCKS:
                self.block(self._buffered.pop(self._next))
            elif self.digests[self._next] == ABSENT:
                self._next += 1
            else:
                return

    def digest(self, digest: bytes | None, data: bytes = b"") -> Held | None:
        """Record the digest of the :meth:`wanted` block, or None if it is absent. Return HELD after the last one.

        :param data: the block itself, which may be buffered to avoid a second export.
        """
        buffered = sum(map(len, self._buffered.values()))
        if digest and data and (not buffered or buffered + len(data) <= MAX_BUFFERED_BYTES):
            self._buffered[len(self.digests)] = data
        self.digests.append(digest or ABSENT)
        if digest and self.checkpoint:
            self.digests += [ABSENT] * (len(self.names) - len(self.digests))
        return Held(digests=b"".join(self.digests)) if self.announced else None

    def block(self, data: bytes) -> None:
        """Queue the :meth:`wanted` block for sending. Call it only after the digests were announced."""
        self._next += 1
        self._blocks.append(memoryview(data))

    def parts(self, most: int = MAX_QUEUED_BYTES) -> Iterator[Part]:
        """Yield PART messages for the queued bytes, up to the granted offset and at most ``most`` bytes."""
        if self.announced:
            self._fill()
        while self._blocks and most > 0 and self.sent < self.until:
            data = self._blocks[0][: min(MAX_PART, most, self.until - self.sent)]
            self._blocks[0] = self._blocks[0][len(data) :]
            if not self._blocks[0]:
                self._blocks.popleft()
            yield Part(offset=self.sent, data=bytes(data))
            self.sent += len(data)
            most -= len(data)


@dataclass(slots=True)
class KvSender:
    """All of a verifier's uploads."""

    transfers: dict[Key, Transfer] = field(default_factory=dict)

    def fetch(self, key: Key, message: Fetch, now: float) -> None:
        """Begin a transfer. Raises PeerError when there are too many."""
        if len(self.transfers) >= MAX_TRANSFERS:
            raise PeerError(
                ErrorCode.OVERLOADED, "ST-5", f"the limit of {MAX_TRANSFERS} concurrent state transfers is reached"
            )
        names = split_names(message.names)
        self.transfers[key] = Transfer(names, message.until, now, checkpoint=bool(message.checkpoint))

    def grant(self, key: Key, message: Grant, now: float) -> None:
        """Raise a transfer's flow control limit. Raises PeerError if the new limit is lower."""
        transfer = self.transfers[key]
        if message.until < transfer.until:
            text = f"a KV transfer's byte limit must not decrease: {message.until} bytes granted after {transfer.until}"
            raise PeerError(ErrorCode.STATE_INVALID, "ST-4", text)
        transfer.until, transfer.heard = message.until, now

    def sent(self, key: Key, now: float) -> None:
        """Record that a transfer's queued data has left. On a slow link, grants are further apart than the timeout."""
        if key in self.transfers:
            self.transfers[key].heard = now

    def next(self, without: Collection[Key] = ()) -> tuple[Key, bytes] | None:
        """Return the next transfer in round-robin order that needs a block exported, and the block's name."""
        for key, transfer in self.transfers.items():
            name = None if key in without else transfer.wanted()
            if name is not None:
                self.transfers[key] = self.transfers.pop(key)  # Move it to the back.
                return key, name
        return None

    def late(self, now: float) -> list[Key]:
        """Return the transfers that have nothing left to export and whose receiver has timed out."""
        return [
            key for key, each in self.transfers.items() if now >= each.heard + IDLE_TIMEOUT_S and each.wanted() is None
        ]
