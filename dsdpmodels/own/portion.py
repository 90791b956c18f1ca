"""What a machine has room for that holds some of a model's layers. These and its cache want the same memory: with more
layers on each machine fewer are enough, with fewer layers texts may be longer.
"""

from __future__ import annotations

from collections.abc import Sequence

from dsdpmodels import memory
from dsdpmodels.files.gguf_blocks import Matrix
from dsdpmodels.files.hf_files import LlamaConfig
from dsdproto.policy.splitting import offered

from ._blocks import attending, session_size
from .packing import Packing

FILLED = 0.8
"""Of the memory that this process may have: a draft model and the program itself need the rest."""
PROGRAM = 200 << 20
"""Bytes that it takes itself: where there is little memory, that is more than the rest."""
USEFUL = 2048
"""Tokens of prompt and answer that there is room for where nobody asks for more: a conversation of some turns."""

Matrices = Sequence[tuple[Packing, Sequence[Matrix]]]
"""As `plan` in `layers` gives them."""


def budget() -> int:
    """Bytes for layers and their cache."""
    most = memory.free_bytes() + memory.taken_bytes()
    return min(int(FILLED * most), most - PROGRAM)


def left_beside() -> int:
    """Bytes that are left for a draft model."""
    return memory.free_bytes() + memory.taken_bytes() - budget() - PROGRAM


def layers_within(room: int, sizes: Sequence[int], positions: int, each: int, beside: int) -> int:
    """How many of these layers fit, the first ones first.

    :param room: bytes, for them and for what they keep of so many `positions`.
    :param sizes: bytes of each layer's weights.
    :param each: bytes that a layer keeps of a position.
    :param beside: bytes that are kept of a position whatever the number of layers.
    """
    room -= positions * beside
    for count, size in enumerate(sizes):
        room -= size + positions * each
        if room < 0:
            return count
    return len(sizes)


def cache_tokens(c: LlamaConfig, part: range, number: int, size: int, context: int) -> int:
    """Positions for the cache of some layers of a model: at least one whole text has room, as far as there is any.

    :param number: as of :func:`cell_bytes`. :param size: bytes of the weights. :param context: positions of a text.
    """
    states = session_size(c, part)  # A part has them for one session, and for one more with each further context.
    size, each = size + states, cell_bytes(c, part) + -(-states // context)
    usual = memory.cache_tokens(each, context, max(0, memory.free_bytes() - size))
    return max(usual, min(places(context + memory.ROOM, part), (budget() - size) // cell_bytes(c, part, number)))


def places(positions: int, part: range) -> int:
    """For how many there has to be memory with these layers, so that a head uses so many."""
    return offered(positions) if part.start else positions


def cell_bytes(c: LlamaConfig, part: range, number: int = 4) -> int:
    """Memory that a position takes, at most: keys and values, and rows that are kept for others. `number`: bytes of one
    of a key's numbers.
    """
    rows = 1 if len(part) == c.layers else 2
    return 2 * attending(c, part) * c.kv_heads * c.head_dim * number + 4 * rows * c.hidden


def number_bytes(matrices: Matrices) -> int:
    """Of a key's number, in a model with these matrices."""
    return 2 if any(packing.bits < 8 for packing, _ in matrices[:-1]) else 4


def size_of(matrices: Matrices) -> int:
    """Bytes that they take, packed."""
    return sum(packing.size_of(parts) for packing, parts in matrices)
