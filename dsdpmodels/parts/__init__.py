"""A target whose layers lie on several machines.

Its *head* has the first layers and all that is no layer: it keeps the sessions, and says where each position lies
(`split`). The others are *stages*: rows come in, rows go out, and they keep what their layers need of each position in
the place that the head names (`places`).
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from dsdpmodels.base import TargetBackend

from .split import Ask


@dataclass(frozen=True, slots=True)
class Held:
    """What a machine tells others of the layers that it has."""

    name: str
    """of the model"""
    part: range
    total: int
    """layers of the whole model"""
    digests: tuple[bytes, ...]
    """32 bytes for each of its layers"""
    text: str
    """all else that its rows depend on: machines of one group have the same"""
    slots: int
    """positions that it has room for"""
    max_context: int


class ComputesPart(Protocol):
    """Neighbouring layers of a target, for a head elsewhere. Synchronous; one call at a time."""

    held: Held

    def make_room(self, slots: int, max_context: int, part: range | None = None) -> None:
        """Keep so many positions from now on, on paths of such a length, and none of those before. `part`: of its
        layers those to be computed (None: all).

        Raises ModelError where there is no room.
        """
        ...

    def compute(self, slots: Sequence[int], parents: Sequence[int], rows: bytes) -> bytes:
        """Rows behind these layers from those before them, one after the other. What the layers keep of each goes to
        its slot; `parents` are the slots of the positions before, a row's own for a first position. A row comes after
        its parent.

        Raises BadRequest and ContextFull; then nothing has changed.
        """
        ...


class ComputesHead(Protocol):
    """The first layers of a target, and all that is no layer."""

    held: Held

    def target(self, digests: Sequence[bytes], parts: int, slots: int, max_context: int, ask: Ask) -> TargetBackend:
        """The whole target, whose other layers lie in so many parts that `ask` brings rows of. The one made before is
        gone.

        :param digests: of each of those layers, as their machines tell them.
        :param slots: positions that all machines have room for.
        """
        ...


@runtime_checkable
class GivesState(Protocol):
    """A stage that can help a whole target with a prompt."""

    def state(self, slots: Sequence[int]) -> bytes:
        """What its layers keep of these slots, layer after layer (clause PF-2)."""
        ...


@runtime_checkable
class Assists(Protocol):
    """A whole target that can compute some of its layers for another machine's prefill."""

    def as_stage(self) -> ComputesPart | None:
        """Return a stage with the target's weights and a KV cache of its own, or None if the model cannot be split.

        The two share their threads, so they must not be called at the same time.
        """
        ...


@runtime_checkable
class TakesHelp(Protocol):
    """A whole target whose prompts stages can help with. Such a prompt has its own `key` until it is handed over."""

    def all_layers(self) -> tuple[Held, int, int] | None:
        """What it has, as a stage would tell it; the bytes of a row, and of what a layer keeps of a position. None: no
        stage computes what it does.
        """
        ...

    def begin(self, key: Hashable, tokens: Sequence[int], start: int, count: int, layers: int) -> bytes:
        """The rows of `count` positions from `start` on, behind the first `layers`. Raises BackendError."""
        ...

    def complete(self, key: Hashable, start: int, state: bytes, rows: bytes) -> None:
        """Take what the other layers keep of positions that were begun, and the rows behind them. Raises BadRequest."""
        ...

    def hand_over(self, key: Hashable, session: Hashable, length: int) -> None:
        """Give a session so many complete positions in place of what it has, and forget `key`.

        Raises StateDiffers where the last of them comes out otherwise here; the session is then as it was.
        """
        ...
