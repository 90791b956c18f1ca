"""Run real models in the simulator. Each forward pass advances its simulated device's clock by the measured time.

Forward passes run one at a time in this process, so nodes never slow each other down, just as on separate machines.
`Live` is such a device's configuration in a scenario, and the `Meter` collects the run's statistics.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable
from dataclasses import replace
from itertools import count

from dsdplab.simulator.plan.measure import Meter
from dsdplab.simulator.plan.scenario import Live
from dsdplab.simulator.plan.schema import ScenarioError
from dsdpmodels.compute import ONE_THREAD
from dsdproto.errors import DsdpError
from dsdproto.roles.work import DraftDone, DraftWork, PrefillItem, ScoreItem, VerifyDone, VerifyWork, Walked
from reference_nodes.runtime.offers import LoadedDraft, LoadedTarget, load_drafter, load_verifier

Clock = Callable[[], float]
"""Returns seconds since an arbitrary origin."""


class LiveModels:
    """A cache of loaded models, shared by all simulated nodes and runs.

    :param clock: times the forward passes. The default is this thread's CPU time. Models run on one thread and never
        block, so this equals the wall-clock time on an idle machine, and excludes time taken by other programs.
    """

    def __init__(self, clock: Clock = time.thread_time) -> None:
        self.clock = clock
        self._targets: dict[tuple[str, int], LoadedTarget] = {}
        self._drafts: dict[tuple[str, str], LoadedDraft] = {}
        self._nodes = count()
        self._running: list[LiveVerify | LiveDraft] = []

    def seat(self, model: str, loaded: LoadedTarget) -> None:
        """Register an already loaded target under the name ``model``, replacing any cached one."""
        self._targets[model, 1] = loaded

    def target(self, device: Live, where: str) -> LoadedTarget:
        """Return the model for a verifier's device, loading it if needed.

        :param where: the device's key path in the scenario, for error messages.

        Raises ScenarioError if the model does not exist or cannot verify.
        """
        key = (device.model, device.layers_times)
        if key not in self._targets:
            try:
                self._targets[key] = load_verifier(device.model, layers_times=device.layers_times, compute=ONE_THREAD)
            except DsdpError as error:
                raise ScenarioError(f"{where}.model", str(error)) from None
        return self._targets[key]

    def draft(self, device: Live, target: Live, where: str) -> LoadedDraft:
        """Return the model for a device that drafts for ``target``. Raises like :meth:`target`."""
        if device.layers_times != 1:
            raise ScenarioError(
                f"{where}.layers_times",
                "is for verifiers only, where it emulates a deeper target model; remove it from the drafter's device",
            )
        key = (device.model, target.model)
        if key not in self._drafts:
            try:
                self._drafts[key] = load_drafter(device.model, target.model, compute=ONE_THREAD)
            except DsdpError as error:
                raise ScenarioError(f"{where}.model", str(error)) from None
        return self._drafts[key]

    def verify(self, device: Live, where: str, meter: Meter) -> LiveVerify:
        """Return an executor for one verifier, valid until :meth:`clear`. Raises like :meth:`target`."""
        node = LiveVerify(self.target(device, where), device, meter, self.clock, next(self._nodes), where)
        self._running.append(node)
        return node

    def expand(self, device: Live, target: Live, where: str, meter: Meter) -> LiveDraft:
        """Return an executor for one drafter, valid until :meth:`clear`. Raises like :meth:`draft`."""
        node = LiveDraft(self.draft(device, target, where), device, meter, self.clock, next(self._nodes), where)
        self._running.append(node)
        return node

    def clear(self) -> None:
        """Release all sessions at the end of a run."""
        for node in self._running:
            node.clear()
        self._running.clear()


class _Sessions:
    """One node's sessions on a model that several nodes share."""

    def __init__(self, node: int) -> None:
        self._node = node
        self.held: dict[Hashable, None] = {}

    def key(self, session: Hashable) -> Hashable:
        """Register a session of this node, and return its key in the shared model."""
        key = (self._node, session)
        self.held[key] = None
        return key

    def released(self, sessions: tuple[Hashable, ...]) -> tuple[Hashable, ...]:
        """Unregister finished sessions, and return their keys in the shared model."""
        keys = tuple((self._node, session) for session in sessions)
        for key in keys:
            self.held.pop(key, None)
        return keys


class LiveVerify:
    """A verifier's executor on the virtual clock."""

    def __init__(self, loaded: LoadedTarget, device: Live, meter: Meter, clock: Clock, node: int, where: str) -> None:
        self._executor, self._device, self._meter, self._clock = loaded.executor, device, meter, clock
        self._sessions, self._name = _Sessions(node), where.removeprefix("device.")

    def run(self, work: VerifyWork) -> tuple[VerifyDone, float]:
        """Return the result (with the duration that the node reports) and the seconds for the whole job."""
        sessions, clock, scale = self._sessions, self._clock, self._device.scale
        score = tuple(replace(item, session=sessions.key(item.session)) for item in work.score)
        prefill: PrefillItem | None = None
        if work.prefill is not None:
            prefill = replace(work.prefill, session=sessions.key(work.prefill.session))
        cached_before = 0 if prefill is None else self._executor.backend.cached(prefill.session, prefill.prefix)
        release = sessions.released(work.release)
        begin = clock()
        prefill_done = self._executor.run(VerifyWork((), prefill, release))
        middle = clock()
        done = self._executor.run(VerifyWork(score, None, ())) if score else prefill_done
        end = clock()
        verify_s = (end - middle) * scale if score else 0.0
        prefill_s = (middle - begin) * scale if prefill is not None else 0.0
        self._count(score, done, prefill_s + verify_s)
        if isinstance(prefill_done.prefilled, int):
            self._meter.window.verified.prefill += prefill_done.prefilled - cached_before
        result = VerifyDone(done.walks, prefill_done.prefilled, done.rows, verify_s)
        if not score and prefill is None:
            return result, 0.0
        return result, prefill_s + verify_s + self._device.overhead + self._device.per_session * len(score)

    def _count(self, score: tuple[ScoreItem, ...], done: VerifyDone, compute_s: float) -> None:
        """Add a job's compute time, batch size and accepted tokens to the run's statistics."""
        verified = self._meter.window.verified
        verified.busy += compute_s
        self._meter.window.busy[self._name] += compute_s
        if not score:
            return
        nodes = sum(len(item.tokens) for item in score)  # draft tree nodes, not machines
        verified.forwards += 1
        verified.rounds += len(score)
        verified.nodes += nodes
        # Any other rows were for uncached prefix tokens.
        verified.beyond += max(0, done.rows - len(score) - nodes)
        verified.sessions.add(len(score))
        verified.rows.add(done.rows)
        for item, walked in zip(score, done.walks):
            verified.with_drafts += len(item.tokens) > 0
            if isinstance(walked, Walked):
                verified.tokens += len(walked.tokens)
                verified.accepted += _depth(walked.accepted, item.parents)

    def clear(self) -> None:
        """Release all sessions."""
        self._executor.run(VerifyWork((), None, tuple(self._sessions.held)))
        self._sessions.held.clear()


class LiveDraft:
    """A drafter's executor on the virtual clock."""

    def __init__(self, loaded: LoadedDraft, device: Live, meter: Meter, clock: Clock, node: int, where: str) -> None:
        self._executor, self._device, self._meter, self._clock = loaded.executor, device, meter, clock
        self._sessions, self._name = _Sessions(node), where.removeprefix("device.")

    def run(self, work: DraftWork) -> tuple[DraftDone, float]:
        """Return the result (with the duration that the node reports) and the seconds for the whole job."""
        expand = tuple(replace(item, session=self._sessions.key(item.session)) for item in work.expand)
        release = self._sessions.released(work.release)
        begin = self._clock()
        done = self._executor.run(DraftWork(expand, release))
        compute_s = (self._clock() - begin) * self._device.scale if expand else 0.0
        drafted = self._meter.window.drafted
        drafted.forwards += bool(expand)
        drafted.expanded += sum(len(item.nodes) for item in expand)
        drafted.busy += compute_s
        self._meter.window.busy[self._name] += compute_s
        return DraftDone(done.children, compute_s), compute_s + self._device.overhead if expand else 0.0

    def clear(self) -> None:
        """Release all sessions."""
        self._executor.run(DraftWork((), tuple(self._sessions.held)))
        self._sessions.held.clear()


def _depth(node: int, parents: tuple[int, ...]) -> int:
    """Return the number of drafts on the path to a tree node."""
    depth = 0
    while node:
        node = parents[node - 1]
        depth += 1
    return depth
