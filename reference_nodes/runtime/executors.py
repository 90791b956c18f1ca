"""Runs the work that role machines ask for on a model. Synchronous: the host calls it in a worker thread.

An item that fails gets its error text in place of a result and disturbs no other: a batch that a backend refuses
is run again item by item.
"""

from __future__ import annotations

from typing import Any, Protocol, runtime_checkable

from dsdpmodels.base import DraftBackend, TargetBackend
from reference_nodes.runtime.draft_executor import DraftExecutor, choices_at
from reference_nodes.runtime.execution import Samplers
from reference_nodes.runtime.stage_executor import StageExecutor
from reference_nodes.runtime.verify_executor import VerifyExecutor

__all__ = ["DraftExecutor", "Executor", "HasBackend", "Samplers", "StageExecutor", "VerifyExecutor", "choices_at"]


class Executor(Protocol):
    """What a host needs: ``run(work) -> result``, called for one piece of work at a time."""

    inline: bool
    """the work is so short that a thread switch would cost more: run it in the core task"""

    def run(self, work: Any) -> Any: ...


@runtime_checkable
class HasBackend(Protocol):
    """An executor that runs a model of this process."""

    @property
    def backend(self) -> TargetBackend | DraftBackend | None:
        """None: a target in parts is not yet whole."""
