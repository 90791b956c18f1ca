"""The interfaces of a pool: a split target whose verifier holds the last layers (spec/sequences.md)."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Protocol, runtime_checkable

from dsdpmodels.base import TargetBackend
from dsdproto.roles.layout import Layout
from dsdproto.roles.work import RowsGiven, StepsWanted
from dsdproto.wire.messages import SequenceLimits, Step

from . import StageInfo

AskStages = Callable[[StepsWanted], RowsGiven]
"""A blocking call to the chain of stages. The reply has one pass's output, an error, or a notice of a reset."""


@runtime_checkable
class PoolStage(Protocol):
    """Layers that keep their state by sequence, for a verifier elsewhere. Synchronous; one call at a time."""

    held: StageInfo

    def open_sequences(self, slots: int, limits: SequenceLimits) -> None:
        """Allocate empty sequences with `slots` positions in all. Raises BackendError (clause SQ-2)."""

    def close_sequences(self) -> None:
        """Free the sequences, and everything that was saved of them."""

    def step(self, step: Step) -> bytes:
        """Run a whole pass that is valid by clauses SQ-3 to SQ-7, and return its output rows.

        Raises BackendError, after which the state of the sequences is unknown.
        """


@runtime_checkable
class StreamsPrefill(Protocol):
    """A pooled target. Its machines overlap only within one call, so a prompt should take as few as possible."""

    def stream_prefill(self, key: Hashable, prefix: Sequence[int]) -> int:
        """Like `TargetBackend.prefill`, but go on for as long as the replies of the stages have `pass_rows`."""


@runtime_checkable
class PoolVerifier(Protocol):
    """The last layers of a target, with its output layer and draft head."""

    held: StageInfo
    limits: SequenceLimits
    """what it needs of its stages"""

    def pooled_target(self, layout: Layout, ask: AskStages) -> TargetBackend:
        """Return the complete target, whose stages `ask` reaches. This invalidates any target returned earlier."""
