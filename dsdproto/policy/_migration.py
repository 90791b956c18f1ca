"""Decide whether to migrate a running session to a verifier with shorter rounds.

Each leader migrates its sessions independently. To keep leaders from all rushing to a new verifier and back, the
speedup must be large, must persist and must outweigh the new prefill. A migrated session then stays for a while.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class MigrationCosts:
    """Inputs of a migration decision: a session's speed on its current verifier and on a candidate."""

    here: float
    """seconds per round on the current verifier; ``there`` is the same for the candidate"""
    there: float
    tokens: float
    """tokens per round"""
    left: int
    """expected number of remaining tokens"""
    reading: float
    """seconds that the candidate needs to prefill the session"""

    @property
    def saves(self) -> float:
        """Seconds that migrating would save over all expected remaining rounds."""
        return (self.here - self.there) * self.left / max(self.tokens, 1.0)


@dataclass(frozen=True, slots=True)
class Placement:
    """The thresholds that a migration must pass."""

    gain: float = 1.25
    """minimum ratio of the current round time to the candidate's"""
    patience: float = 5.0
    """seconds for which that ratio must persist"""
    worth: float = 2.0
    """minimum time saved, as a multiple of the candidate's prefill time"""
    rest: float = 30.0
    """minimum seconds between two migrations of a session"""

    def uneven(self, here: float, there: float) -> bool:
        """Return whether a round of ``here`` seconds is clearly slower than one of ``there`` seconds."""
        return here > self.gain * there

    def pays(self, stay: MigrationCosts) -> bool:
        """Return whether migrating is worth the prefill on the other verifier."""
        return self.uneven(stay.here, stay.there) and stay.saves > self.worth * stay.reading
