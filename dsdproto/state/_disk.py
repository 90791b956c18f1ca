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

    blocks: tuple[bytes, ...] = field(default=(), repr=False)
    checkpoint: bytes = field(default=b"", repr=False)
    matched: int = 0
    """leading blocks that the disk has, including those that were not read"""


@dataclass(frozen=True, slots=True)
class Get:
    """Read one item for a peer. Returns its bytes and their SHA-256, or None."""

    item: Item


@dataclass(frozen=True, slots=True)
class Renew:
    """Keep each item for at least its number of seconds. Returns the frozenset of those that the disk has."""

    items: tuple[tuple[Item, float], ...]


@dataclass(frozen=True, slots=True)
class Write:
    """Store an item for ``seconds``. Returns whether it was stored."""

    item: Item
    data: bytes = field(repr=False)
    seconds: float


@dataclass(frozen=True, slots=True)
class Discard:
    """Delete blocks and their checkpoints."""

    names: tuple[bytes, ...] = field(repr=False)


Operation = Read | Get | Renew | Write | Discard


@dataclass(frozen=True, slots=True)
class DiskWork:
    """An operation on the state of the model with this name and format."""

    model: str
    form: KvFormat
    operation: Operation


def checkpoint_order(count: int, window: int) -> list[int]:
    """Rank the checkpoints of ``count`` blocks: the furthest within the window first, then the nearest beyond it."""
    return [*reversed(range(min(count, window))), *range(window, count)]
