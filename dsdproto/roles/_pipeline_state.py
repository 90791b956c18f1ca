"""State of a split model's remote layer ranges and pending forward passes, for :mod:`dsdproto.roles._pipeline_stages`.

A pipeline stage that replaces a failed one starts with an empty KV cache. Generation numbers detect forward passes
that were requested before the model learned of that loss.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from dsdproto.policy._layer_split import gaps
from dsdproto.roles._stage_client import StageClient
from dsdproto.roles.work import LayersWork


@dataclass(slots=True, eq=False)
class RemoteLayers:
    """A range of layers, ``first`` to ``last`` (exclusive), that remote stages compute."""

    first: int
    last: int
    seats: list[StageClient] = field(default_factory=list)
    """the assigned stages, in layer order"""
    lost: float | None = None
    """time since which some of its layers have been unavailable; None if all are available"""
    why: str = ""
    """description of the last stage failure, for messages"""
    turn: int = 0
    """generation number, incremented whenever a stage is lost"""
    renewed: int = 0
    """the generation that began with the latest loss of KV cache; requests from earlier generations are stale"""
    told: int = 0
    """the generation of the latest KV cache loss that the model was notified of"""

    @property
    def vacant(self) -> list[tuple[int, int]]:
        """Layer ranges that are not assigned to any stage."""
        return gaps(self.first, self.last, [(stage.first, stage.last) for stage in self.seats])


@dataclass(slots=True, eq=False)
class Forward:
    """A forward pass that is waiting for the output of a remote layer range."""

    job: Any
    part: RemoteLayers
    work: LayersWork
    number: int
    """id of the forward pass in the model's executor"""
    heard: int
    """the layer range's generation as known to the model when it made the request"""
    results: list[bytes | None] = field(default_factory=list)
    """result of each chunk; empty if nothing is in flight"""
