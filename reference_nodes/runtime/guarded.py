"""Executors that fail every job once their model's files have been overwritten, instead of returning wrong results."""

from __future__ import annotations

from typing import Any

from dsdpmodels.files._weights_guard import WeightsGuard
from reference_nodes.runtime.executors import DraftExecutor, VerifyExecutor
from reference_nodes.runtime.head_executor import HeadExecutor
from reference_nodes.runtime.stage_executor import PoolStageExecutor, StageExecutor


class Guarded:
    """A mixin that runs an executor's jobs inside a guard. The other arguments are the executor's."""

    def __init__(self, guard: WeightsGuard, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.guard = guard

    def run(self, work: Any) -> Any:
        """Raises WeightsChanged if the files changed before or during the job."""
        with self.guard:
            return super().run(work)  # type: ignore[misc]


class GuardedVerifier(Guarded, VerifyExecutor):
    pass


class GuardedDrafter(Guarded, DraftExecutor):
    def run(self, work: Any) -> Any:
        """Check the files only before a step. Wrong drafts are harmless, because the target verifies them."""
        self.guard.check()
        return DraftExecutor.run(self, work)


class GuardedHead(Guarded, HeadExecutor):
    pass


class GuardedStage(Guarded, StageExecutor):
    pass


class GuardedPoolStage(Guarded, PoolStageExecutor):
    pass
