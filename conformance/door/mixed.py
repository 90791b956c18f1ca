"""Builds one test cluster from the nodes of several implementations: `run --exec A --exec B`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager
from typing import Any

from conformance.case import Case
from conformance.case import Rung as SuiteLevel
from conformance.chaos.pool import Pool
from conformance.chaos.town import Town as ChaosCluster
from conformance.chaos.town import chaos_trial
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.testee import About
from conformance.trial import Trial
from conformance.verdict import Conclusion, Skipped, Unsupported


class MixedAdapter:
    """Adapter over several `--exec` implementations. Cluster tests (level 4) take their nodes from each in turn."""

    def __init__(self, doors: Sequence[ExecAdapter]) -> None:
        self.doors = tuple(doors)  # One adapter per implementation.
        self._processes: Pool | None = None

    def about(self) -> About:
        """Describe the mix: the roles that any implementation has, and the capabilities that all of them support."""
        descriptions = [adapter.about() for adapter in self.doors]
        *others, last = descriptions
        return About(
            name=" + ".join([*(f"{about.name} {about.version}" for about in others), last.name]),
            version=last.version,
            door=" ".join(about.door for about in descriptions),
            roles=tuple(dict.fromkeys(role for about in descriptions for role in about.roles)),
            supports=tuple(
                name for name in descriptions[0].supports if all(name in about.supports for about in descriptions)
            ),
        )

    def lacks(self, case: Case) -> Conclusion | None:
        """Return why this adapter cannot run the case, or None if it can. It runs only cluster tests."""
        if case.rung is not SuiteLevel.CHAOS:
            return Skipped("several --exec form a mixed cluster, which needs --level 4")
        for need in ("start", *case.needs):
            # Upper-case names are protocol features, not adapter capabilities.
            if not need.isupper() and need not in self.about().supports:
                return Unsupported(f"not all implementations support {need}")
        return None

    def trial(self, trial: Trial) -> AbstractContextManager[Any]:
        raise NotImplementedError("levels 1 and 2 test a single implementation; see lacks()")

    @asynccontextmanager
    async def live_trial(self, trial: Trial) -> AsyncIterator[ChaosCluster]:
        """Yield a test cluster for one case. All cases share one pool of node processes."""
        if self._processes is None:
            # The pool gets each implementation's launch command, and the first one's timeout multiplier.
            self._processes = Pool(tuple(adapter.stock() for adapter in self.doors), patience=self.doors[0].patience)
        async with chaos_trial(trial, self._processes) as cluster:
            yield cluster

    def __enter__(self) -> MixedAdapter:
        return self

    def __exit__(self, *error: object) -> None:
        if self._processes is not None:
            self._processes.close()
        for adapter in self.doors:
            adapter.process.close()
