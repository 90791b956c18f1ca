"""Receiving side of a KV cache transfer: download blocks, last first, and check digests (ST-3, ST-4, ST-7).

A :class:`KvReceiver` collects the blocks of one prefix. It requests them in batches, so that the sender can report the
first digests quickly. Each batch is a :class:`FetchState` with its own channel.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field

from dsdproto.errors import PeerError
from dsdproto.registry import DIGEST_BYTES, MAX_BLOCKS, ErrorCode
from dsdproto.wire.messages import Fetch, Grant, Held, Part

WINDOW = 4 << 20
"""Flow control window: bytes that a sender may send beyond those already received."""
PORTION = 16 << 20
"""Approximate total bytes of the blocks in one FETCH."""
ABSENT = bytes(DIGEST_BYTES)
"""The all-zero digest, which marks a block that the sender does not have."""


@dataclass(slots=True)
class FetchState:
    """State of the download for one FETCH."""

    names: tuple[bytes, ...]
    """hashes that identify the requested blocks"""
    numbers: tuple[int, ...]
    """block indices, in the order of ``names``"""
    size: int
    """bytes per block"""
    until: int = field(default_factory=lambda: WINDOW)
    """flow control limit: total bytes granted to the sender"""
    received: int = 0
    due: list[tuple[int, bytes]] | None = None
    """(index, digest) of the outstanding blocks, in arrival order; None until HELD arrives"""
    _data: bytearray = field(default_factory=bytearray)
    _hash: hashlib._Hash = field(default_factory=hashlib.sha256)
    checkpoint: bool = False
    """whether it requests one checkpoint of ``size`` bytes instead of the blocks (clause CP-2)"""

    def ask(self) -> Fetch:
        """Return the FETCH that opens the channel."""
        return Fetch(names=b"".join(self.names), until=self.until, checkpoint=int(self.checkpoint) or None)

    def held(self, message: Held) -> None:
        """Record which blocks the sender has. Raises PeerError unless there is a digest for each name."""
        count = len(message.digests) // DIGEST_BYTES
        if count != len(self.names):
            raise PeerError(
                ErrorCode.STATE_INVALID, "ST-7", f"got {count} digests for {len(self.names)} requested KV cache blocks"
            )
        digests = [message.digests[at : at + DIGEST_BYTES] for at in range(0, len(message.digests), DIGEST_BYTES)]
        self.due = [(number, digest) for number, digest in zip(self.numbers, digests) if digest != ABSENT]
        if self.checkpoint and len(self.due) > 1:
            raise PeerError(ErrorCode.STATE_INVALID, "CP-2", f"got {len(self.due)} checkpoints, but asked for one")

    def part(self, message: Part) -> list[tuple[int, bytes]]:
        """Consume a PART, and return the index and content of each block that it completes.

        Raises PeerError for a gap, excess data, bytes beyond the grant, or a digest mismatch.
        """
        data = message.data
        if message.offset != self.received:
            text = f"out-of-order PART at byte {message.offset}; expected byte {self.received}"
            raise PeerError(ErrorCode.STATE_INVALID, "ST-7", text)
        if self.received + len(data) > self.until:
            text = f"too much state received: {self.received + len(data)} bytes, {self.until} were granted"
            raise PeerError(ErrorCode.STATE_INVALID, "ST-4", text)
        self.received += len(data)
        done = []
        while data:
            if not self.due:
                raise PeerError(ErrorCode.STATE_INVALID, "ST-7", f"got {len(data)} bytes after the last state block")
            rest = self.size - len(self._data)
            self._data += data[:rest]
            self._hash.update(data[:rest])
            data = data[rest:]
            if len(self._data) == self.size:
                done.append(self._complete(*self.due.pop(0)))
        return done

    def _complete(self, number: int, digest: bytes) -> tuple[int, bytes]:
        block, found = bytes(self._data), self._hash.digest()
        self._data, self._hash = bytearray(), hashlib.sha256()
        if found != digest:
            text = f"a received KV cache block hashes to {found.hex()[:16]}, but {digest.hex()[:16]} was announced"
            raise PeerError(ErrorCode.STATE_INVALID, "ST-7", text)
        return number, block

    def grant(self) -> Grant | None:
        """Return a GRANT once half of the window is used and the remaining data needs more, otherwise None."""
        rest = len(self.due or ()) * self.size - len(self._data)
        if self.until - self.received > WINDOW // 2 or self.received + rest <= self.until:
            return None
        self.until = self.received + WINDOW
        return Grant(until=self.until)


@dataclass(slots=True)
class KvReceiver:
    """Download state of the KV blocks of one prefix.

    :param names: the block names, in order (:func:`~dsdproto.state.names.block_names`).
    :param size: bytes per block.
    :param most: maximum number of blocks to buffer.
    :param front: number of leading blocks that are already computed.
    """

    names: tuple[bytes, ...]
    size: int
    most: int
    front: int = 0
    blocks: dict[int, bytes] = field(default_factory=dict)
    """received blocks by index, with verified digests"""
    _lowest_requested: int = field(init=False)
    """lowest block index requested so far"""
    _free_blocks: int = field(init=False)
    """number of blocks that may still be requested"""
    _stride: int = 1
    """size of the next batch, as a multiple of the usual size"""

    def __post_init__(self) -> None:
        self.again()

    @property
    def wants(self) -> int:
        """Number of blocks that are buffered or may still arrive."""
        return min(self.most, len(self.names) - self.front)

    @property
    def complete(self) -> bool:
        """Whether every block that is not computed has arrived."""
        return all(number in self.blocks for number in range(self.front, len(self.names)))

    def next(self) -> FetchState | None:
        """Return the next batch, last blocks first, or None if nothing is missing or the buffer is fully booked."""
        missing = [number for number in range(self.front, self._lowest_requested) if number not in self.blocks]
        count = min(self._stride * max(1, PORTION // self.size), MAX_BLOCKS, self._free_blocks)
        numbers = tuple(reversed(missing[max(0, len(missing) - count) :]))
        if not numbers:
            return None
        self._lowest_requested = numbers[-1]
        self._free_blocks -= len(numbers)
        return FetchState(tuple([self.names[number] for number in numbers]), numbers, self.size)

    def lacks(self, portion: FetchState) -> None:
        """Handle a batch's HELD: blocks that the sender lacks free up buffer space for earlier ones.

        A sender that shares only the start of the prefix has none of the last blocks. To reach its blocks quickly, each
        empty batch doubles the size of the next.
        """
        self._free_blocks += len(portion.numbers) - len(portion.due or ())
        self._stride = 1 if portion.due else 2 * self._stride

    def again(self) -> None:
        """Restart with another sender, which will be asked for all blocks not received yet."""
        self._lowest_requested, self._free_blocks, self._stride = len(self.names), self.most - len(self.blocks), 1

    def no_more(self) -> None:
        """Release the buffer space reserved for missing blocks, because no sender is left."""
        self.most = len(self.blocks)

    def meet(self, front: int) -> tuple[bytes, ...]:
        """Remove and return the consecutive received blocks that follow the first ``front`` computed blocks."""
        self.front = front
        for number in [number for number in self.blocks if number < front]:
            del self.blocks[number]
        found: list[bytes] = []
        while self.front in self.blocks:
            found.append(self.blocks.pop(self.front))
            self.front += 1
        return tuple(found)
