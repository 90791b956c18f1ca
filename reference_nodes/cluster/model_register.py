"""The model that a cluster should serve, as a replicated last-writer-wins register with logical timestamps. No I/O."""

from __future__ import annotations

from dataclasses import dataclass, replace

from dsdproto.wire.messages import U64

DEFAULT_STAMP = 1
"""Timestamp of the default model. Any user's choice supersedes it."""
RECOVERED_STAMP = 2
"""Timestamp of a model that this machine was configured with at an unknown time."""
ERA = 1 << 40
"""A logical timestamp has the Unix time in its low 40 bits, and an epoch counter above them."""
MAX_CLOCK_SKEW_S = 60


@dataclass(frozen=True, slots=True, order=True)
class DesiredModel:
    """The model that a cluster should serve. The highest value wins, so machines agree without a vote (clause PL-4)."""

    stamp: int
    """logical timestamp from :func:`next_stamp`; 0 marks this machine's own guess, which no other adopts"""
    model: str
    """the name under which it is served"""
    weights: str = ""
    """hex digest of a model loaded from a path; empty if the name alone identifies the model"""

    def same_model(self, other: DesiredModel) -> bool:
        return (self.model, self.weights) == (other.model, other.weights)


UNKNOWN = DesiredModel(0, "")


def next_stamp(highest: int, unix_time: float) -> int:
    """Return a timestamp above ``highest``, such that changes with the same history are ordered by wall time (PL-8).

    If ``highest`` is too far ahead of the clock, the epoch counter is incremented. Returning ``highest + 1`` instead
    would make concurrent changes tie until the clock caught up.
    """
    stamp = highest - highest % ERA + int(unix_time) % ERA
    if stamp < highest - MAX_CLOCK_SKEW_S:
        stamp += ERA
    return min(max(stamp, highest + 1, RECOVERED_STAMP + 1), U64)


@dataclass(frozen=True, slots=True)
class ModelRegister:
    """The cluster's model as a replicated value. Replicas converge in whatever order they are merged (clause PL-4)."""

    committed: DesiredModel = UNKNOWN
    """the latest choice that has been served"""
    pending: DesiredModel | None = None
    """a later choice that has been neither served nor abandoned"""
    abandoned: int = 0
    """the highest timestamp of an abandoned change"""

    @property
    def desired(self) -> DesiredModel:
        return self.pending or self.committed

    @property
    def revertible(self) -> bool:
        """Whether a change is pending, and its predecessor is known."""
        return self.pending is not None and self.committed != UNKNOWN

    def propose(self, model: str, weights: str, unix_time: float) -> ModelRegister:
        """Return the value with a new pending version. Call this only for a user's change."""
        stamp = next_stamp(max(self.desired.stamp, self.abandoned), unix_time)
        return replace(self, pending=DesiredModel(stamp, model, weights))

    def commit(self, served: DesiredModel) -> ModelRegister:
        return self.merge(ModelRegister(served))

    def abandon(self) -> ModelRegister:
        """Return to the committed model. It keeps its stamp, so it cannot undo a change that succeeded elsewhere."""
        return self.merge(ModelRegister(abandoned=self.desired.stamp))

    def merge(self, other: ModelRegister) -> ModelRegister:
        committed = max(self.committed, other.committed) if other.committed.stamp else self.committed
        abandoned = max(self.abandoned, other.abandoned)
        pending = max(self.pending or UNKNOWN, other.pending or UNKNOWN)
        undecided = pending > committed and pending.stamp > abandoned
        return ModelRegister(committed, pending if undecided else None, abandoned)


@dataclass(frozen=True, slots=True)
class Rollback:
    """The model to restore if the pending change fails, and its location on this machine."""

    desired: DesiredModel
    source: str | None
