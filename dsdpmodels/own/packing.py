"""How a model's matrices are held for its products: in sixteen, eight or four bits a weight, or as K-quants are."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Protocol

import numpy as np

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._k_quants import K_QUANTS
from dsdpmodels.files.gguf_blocks import FOUR_BITS, Blocks, Matrix

from . import matrix8, matrix16, quantised
from ._planes import PLANES, pack_planes, planes_bytes
from ._scale_search import importance_of
from .jit import Allocate, Arena
from .panels import padded
from .quantised import BLOCK


@dataclass(frozen=True)
class Packing:
    """One of `SIXTEEN`, `EIGHT` and `FOUR`, or of those for K-quants. Those with the same layout are equal."""

    bits: int
    """of a weight"""
    size: Callable[[int, int], int] = field(compare=False)
    """bytes of a packed matrix [N, K]"""
    pack: Callable[[Sequence[Matrix], Allocate], np.ndarray] = field(compare=False)
    """some matrices of equal width, one below the other"""
    multiple: int = BLOCK
    """of which K must be one"""

    def size_of(self, parts: Sequence[Matrix]) -> int:
        """Bytes that they take, packed together."""
        return self.size(sum(part.shape[0] for part in parts), parts[0].shape[1])


def _four(parts: Sequence[Matrix], allocate: Allocate, importance: np.ndarray | None = None) -> np.ndarray:
    return quantised.pack_together(parts, padded(sum(part.shape[0] for part in parts)), allocate, importance)


SIXTEEN = Packing(16, matrix16.packed_bytes, matrix16.pack_together, 8)
EIGHT = Packing(8, matrix8.q8_bytes, matrix8.pack_together)
FOUR = Packing(4, quantised.q4_bytes, _four)
_IN_PLANES = {bits: Packing(bits, partial(planes_bytes, bits), partial(pack_planes, bits)) for bits in PLANES}


def fitted(gains: Callable[[], np.ndarray] | None = None) -> Packing:
    """`FOUR` with the scales of `_scale_search`.

    `gains`: reads what `importance_of` takes, once the matrix is packed; None: all input channels count alike.
    """

    def pack(parts: Sequence[Matrix], allocate: Allocate) -> np.ndarray:
        with np.errstate(all="ignore"):  # A norm's weight may be 0.
            importance = importance_of(gains()) if gains else np.ones(parts[0].shape[1], np.float32)
        return _four(parts, allocate, importance)

    return replace(FOUR, pack=pack)


class Place(Protocol):
    """Where a model's packed matrices lie, one behind the other, in the order in which they are asked for."""

    def matrix(self, packing: Packing, parts: Sequence[Matrix]) -> np.ndarray:
        """The next one, packed."""
        ...


class InMemory:
    """A `Place` that packs them when they are asked for."""

    def __init__(self, size: int) -> None:
        """`size`: bytes of all together."""
        self._arena = Arena(size)

    def matrix(self, packing: Packing, parts: Sequence[Matrix]) -> np.ndarray:
        return packing.pack(parts, self._arena.take)


def packing_of(parts: Sequence[Matrix]) -> Packing:
    """The packing of the fewest bits that keeps these matrices as they are, or as nearly as bfloat16 would."""
    if not all(isinstance(part, Blocks) and part.quantised for part in parts):
        return SIXTEEN
    return FOUR if all(isinstance(part, Blocks) and part.kind in FOUR_BITS for part in parts) else EIGHT


def closest_packing(parts: Sequence[Matrix]) -> Packing:
    """`packing_of`, but K-quants keep their bits where all parts have the same type."""
    kind, *others = {K_QUANTS.get(part.kind) if isinstance(part, Blocks) else None for part in parts}
    return packing_of(parts) if kind is None or others else _IN_PLANES[kind.bits]


def is_matrix(value: Matrix) -> bool:
    """Whether these are floats, in a form that can be packed."""
    return isinstance(value, Blocks) or value.dtype in (np.uint16, np.float32)


def check_widths(packing: Packing, widths: Mapping[str, int]) -> None:
    """Raises UnsupportedModel where one is no multiple of what the packing needs."""
    if any(width % packing.multiple for width in widths.values()):
        sizes = ", ".join(f"{name} is {width}" for name, width in widths.items())
        needed = f"{packing.bits}-bit weights need sizes that are multiples of {packing.multiple}"
        raise UnsupportedModel(f"{needed}: {sizes}")
