"""Split models whose stages run in this process."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from dsdpmodels.base import TargetBackend
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.loading import load_head, load_stage
from dsdproto.roles.work import RowsGiven, RowsWanted


class LocalPipeline:
    """All stages of a split target in one process."""

    def __init__(
        self,
        files: ModelFiles,
        split_layers: Sequence[int],
        layers: int,
        slots: int = 4096,
        more: int = 0,
        compute: Compute | None = None,
    ) -> None:
        """Start a stage at each layer index in `split_layers`. Each also loads `more` earlier layers, unused."""
        layer_ranges = [range(*part) for part in zip(split_layers, [*split_layers[1:], layers])]
        self.compute = compute or Compute(threads=1, cache_tokens=slots)
        self.head = load_head(files, split_layers[0], self.compute)
        self.stages = [load_stage(files, range(part.start - more, part.stop), self.compute) for part in layer_ranges]
        stage_infos = [self.head.held, *(stage.held for stage in self.stages)]
        assert len({each.text for each in stage_infos}) == 1
        self.lost: set[int] = set()
        """indices of stages that will report a replacement at their next request"""
        self.work: list[tuple[int, int, bool]] = []
        """(stage index, rows, whether output was requested)"""
        self.limits = slots, min(each.max_context for each in stage_infos)
        for stage, part in zip(self.stages, layer_ranges):
            stage.make_room(*self.limits, part)  # Allocate its KV cache.
        digests = [digest for each in stage_infos[1:] for digest in each.digests[more:]]
        self.target: TargetBackend = self.head.target(digests, len(self.stages), *self.limits, self.ask)

    def ask(self, stage_request: RowsWanted) -> RowsGiven:
        """Run one stage on a batch of activations, in place of a network request."""
        stage, work = self.stages[stage_request.part], stage_request.work
        if stage_request.part in self.lost:
            self.lost.discard(stage_request.part)
            stage.make_room(*self.limits)  # reset it to a new stage
            return RowsGiven(b"", renewed=True)
        self.work.append((stage_request.part, len(work.slots), work.wanted))
        extra = {"coordinates": work.coordinates} if work.coordinates else {}
        rows = stage.compute(work.slots, work.parents, work.rows, **extra)
        return RowsGiven(rows if work.wanted else b"")


def split_target(files: Any, seed: int) -> tuple[Any, Callable[[], None]]:
    """Return a four-layer target split three ways, and a function that occasionally drops a stage."""
    group = LocalPipeline(files, [1, 3], 4, compute=Compute(threads=1, cache_tokens=4096, max_context=600))
    rng = np.random.default_rng(seed)

    def drop_stage() -> None:
        group.lost = {int(rng.integers(len(group.stages)))} if rng.random() < 0.2 else set()

    return group.target, drop_stage
