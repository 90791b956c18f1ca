"""The bytes of each layer's state in a shared prefill (clauses PF-2 and PF-7)."""

from __future__ import annotations

from dataclasses import dataclass

MAX_AHEAD = 256
"""Positions by which the first layers may lead the others, if the model has checkpoints. Until a position is complete,
it occupies a row of the bounded window cache, or holds its recurrent layers' inputs."""
STRIPE_HEADER_BYTES = 4


def stripe_bytes(checkpoint_bytes: int, positions: int) -> int:
    """Return the bytes per position if a layer's checkpoint is spread over a prefix, to fit it into small messages."""
    return STRIPE_HEADER_BYTES + -(-checkpoint_bytes // positions)


@dataclass(frozen=True, slots=True)
class LayerSizes:
    """Sizes in bytes, by layer."""

    position: tuple[int, ...]
    """what a stage returns for each position"""
    checkpoint: tuple[int, ...]
    """what restores the layer after a prefix of any length; 0 if it needs every position instead"""

    @property
    def has_checkpoints(self) -> bool:
        return any(self.checkpoint)

    def returned(self, first: int, last: int) -> int:
        """Return the bytes per position that a stage with these layers returns."""
        return sum(self.position[first:last])

    def restored(self, first: int, last: int, cached: int) -> int:
        """Return the bytes per position that restore a prefix of ``cached`` positions, at least one, there."""
        layers = zip(self.position[first:last], self.checkpoint[first:last])
        return sum([stripe_bytes(checkpoint, cached) if checkpoint else size for size, checkpoint in layers])
