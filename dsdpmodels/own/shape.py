"""What a forward is compiled for."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Shape:
    """The dimensions that a forward is compiled for."""

    layers: int
    hidden: int
    heads: int
    kv_heads: int
    head_dim: int
    intermediate: int
    eps: float
    biases: bool = False
    head_norms: bool = False
    unturned: int = 0
    """last numbers of a head that rope leaves as they are"""

    @property
    def turned(self) -> int:
        return self.head_dim - self.unturned

    @property
    def qkv(self) -> int:
        return (self.heads + 2 * self.kv_heads) * self.head_dim

    @property
    def together(self) -> int:
        """How many query heads of a kv head attention takes at a time, so that each key is loaded once for them.

        The largest divisor of their number up to 4; five and seven go together too.
        """
        group = self.heads // self.kv_heads
        return group if group in (5, 7) else max(n for n in range(1, 5) if group % n == 0)

    @property
    def bundle(self) -> int:
        """How many rows attention takes at a time. Where heads go together, rows that do so too gain no more."""
        return 32 if self.together == 1 else 1
