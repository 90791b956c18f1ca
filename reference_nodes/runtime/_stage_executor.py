"""Runs the work of a pipeline stage, for the stage role and for a verifier that assists with a prefill."""

from __future__ import annotations

import time
from typing import overload

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.parts import ComputesPart, GivesState
from dsdproto.roles.work import LayersDone, LayersWork, SeatWork, VacateWork

FORGOTTEN = 256
"""Positions that a stage without a group has room for."""


class StageExecutor:
    """Layers for a head elsewhere. Where something is wrong with the work, the result is a text that says what."""

    def __init__(self, backend: ComputesPart, *, inline: bool = False) -> None:
        self.backend, self.inline = backend, inline

    @overload
    def run(self, work: LayersWork) -> LayersDone | str: ...
    @overload
    def run(self, work: SeatWork | VacateWork) -> str | None: ...
    def run(self, work: SeatWork | LayersWork | VacateWork) -> LayersDone | str | None:
        try:
            if isinstance(work, SeatWork):
                self.backend.make_room(work.slots, work.max_context, range(work.first, work.last))
                return None
            if isinstance(work, VacateWork):
                self.backend.make_room(FORGOTTEN, FORGOTTEN)
                return None
            begin = time.perf_counter()
            rows = self.backend.compute(work.slots, work.parents, work.rows)
            state = b""
            if work.state:
                if not isinstance(self.backend, GivesState):
                    return "its engine cannot hand over what its layers keep"
                state = self.backend.state(work.slots)
            return LayersDone(rows if work.wanted else b"", time.perf_counter() - begin, state)
        except MemoryError:
            return "there is too little memory left for the positions of a group"
        except (BackendError, ModelError) as error:
            return str(error)
