"""Decide whether a verifier downloads a KV cache from another verifier or recomputes it (SPEC.md, clause ST-6)."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class TransferPolicy:
    """The download policy. Local prefill continues from the start of the prefix while its last blocks are fetched."""

    least: int = 256
    """minimum number of missing positions that justifies a download"""
    most_bytes: int = 1 << 28
    """maximum bytes, across all sessions, buffered until the local prefill reaches the downloaded blocks"""
    slowest: float = 0.25
    """minimum download rate, as a fraction of the local prefill rate in positions"""
    patience: float = 1.0
    """seconds before the download rate is checked"""

    def pays(self, missing: int) -> bool:
        """Return whether ``missing`` positions justify a download."""
        return missing >= self.least

    def blocks(self, count: int, size: int, others: int) -> int:
        """Return how many of ``count`` blocks of ``size`` bytes to request, counted from the end of the prefix.

        :param others: bytes reserved for the downloads of other sessions.
        """
        return max(0, min(count, (self.most_bytes - others) // size))

    def too_slow(self, fetched: int, computed: int, seconds: float) -> bool:
        """Return whether to abort a download that got ``fetched`` positions while prefill got ``computed``."""
        return seconds >= self.patience and fetched < self.slowest * computed
