"""The operations that a verifier asks of its disk (spec/disk.md). The runtime performs them beside the model's jobs.

Block names are secret, so they are left out of every ``repr``.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from dsdproto.state.names import KvFormat

OVERSIZE_FACTOR = 4
"""Windows that one read may span, if no nearer block has a checkpoint."""


@dataclass(frozen=True, slots=True)
class Item:
    """A block, or its checkpoint."""

    name: bytes = field(repr=False)
    checkpoint: bool = False


@dataclass(frozen=True, slots=True)
class Read:
    """Read the leading blocks of ``names``, up to a checkpoint if the model has them. Returns :class:`Found`."""

    names: tuple[bytes, ...] = field(repr=False)
    window: int
    """blocks that fit into the buffer"""


@dataclass(frozen=True, slots=True)
class Found:
    """State from which a model can continue."""

    blocks: tuple[memoryview, ...] = field(default=(), repr=False)
    checkpoint: bytes = field(default=b"", repr=False)
    matched: int = 0
    """leading blocks that the disk has, including those that were not read"""


@dataclass(frozen=True, slots=True)
class Get:
    """Read one item for a peer. Returns its bytes and their SHA-256, or None."""

    item: Item


@dataclass(frozen=True, slots=True)
class Use:
    """A session's use of a prefix, which decides what is evicted and who can clear it."""

    client: bytes | None = None
    """node id; None: unknown"""
    weight: float = 1.0
    """compute cost of its positions, relative to those of a short prompt"""
    counted: bool = False
    """whether an earlier :class:`Renew` has counted this session"""


@dataclass(frozen=True, slots=True)
class Renew:
    """Keep the items of a prefix, in order, for at least ``seconds``. Returns the frozenset of those on disk."""

    items: tuple[Item, ...]
    seconds: float
    use: Use = Use()


@dataclass(frozen=True, slots=True)
class Write:
    """Store an item for ``seconds``. Returns whether it was stored."""

    item: Item
    data: bytes = field(repr=False)
    seconds: float
    use: Use = Use()
    after: Item | None = None
    """the block before it, without which it is useless"""
    position_s: float = 0.0
    """the model's compute time per position; 0: unknown"""
    pinned: bool = False
    """whether :class:`Supersede` spares it"""


@dataclass(frozen=True, slots=True)
class Supersede:
    """Delete checkpoints that later ones have replaced."""

    items: tuple[Item, ...]


@dataclass(frozen=True, slots=True)
class Discard:
    """Delete blocks and their checkpoints."""

    names: tuple[bytes, ...] = field(repr=False)


Operation = Read | Get | Renew | Write | Supersede | Discard


@dataclass(frozen=True, slots=True)
class DiskWork:
    """An operation on the state of the model with this name and format."""

    model: str
    form: KvFormat
    operation: Operation


def checkpoint_order(count: int, window: int) -> list[int]:
    """Rank the checkpoints of ``count`` blocks: the furthest within the window first, then the nearest beyond it."""
    return [*reversed(range(min(count, window))), *range(window, count)]
