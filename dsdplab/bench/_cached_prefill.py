"""Prefill a long prompt only once. That takes minutes on a CPU, and a benchmark reuses it in many configurations."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import replace
from typing import Any

from dsdplab.simulator.plan.live import Clock
from dsdpmodels.base import SharesPrefixes, TargetBackend
from dsdproto.roles.work import PrefillItem, VerifyDone, VerifyWork
from reference_nodes.runtime.executors import VerifyExecutor

MIN_CACHED_TOKENS = 128
"""Minimum prompt length to cache, in tokens."""


class CachedPrefillExecutor(VerifyExecutor):
    """An executor that serves repeated prefills from a stored KV cache, chunk by chunk.

    :meth:`clock` advances by the time that each chunk originally took, so nodes see the timing of a real prefill.

    :param backend: must support prefix sharing.
    """

    def __init__(self, backend: TargetBackend, clock: Clock) -> None:
        super().__init__(backend)
        assert isinstance(backend, SharesPrefixes)
        self._sharing, self._clock, self._spared = backend, clock, 0.0
        self._seconds: dict[tuple[int, ...], list[float]] = {}
        """Seconds per position, by prompt. The prompt is also the key of its KV cache in the backend."""

    def clock(self) -> float:
        """Return the underlying clock's time plus all prefill time that was skipped."""
        return self._clock() + self._spared

    def begin(self, key: Hashable, prompt: Sequence[int]) -> None:
        """Start a backend session with the cached part of its prompt."""
        self._sharing.share(key, tuple(prompt[:-1]), len(prompt))

    def run(self, work: Any) -> Any:
        """See :class:`VerifyExecutor`."""
        read = work.prefill if isinstance(work, VerifyWork) and not work.score else None
        return super().run(work) if read is None or len(read.prefix) < MIN_CACHED_TOKENS else self._read(work, read)

    def _read(self, work: VerifyWork, read: PrefillItem) -> VerifyDone:
        # The session already has `had` positions, and this chunk takes it to `until`. Positions up to `kept` are
        # shared from `alike`, the stored prompt with the longest common prefix. Only the rest is computed and timed.
        backend, had = self.backend, self.backend.cached(read.session, read.prefix)
        until = min(had + read.budget, len(read.prefix))
        alike = max(self._seconds, key=lambda text: backend.cached(text, read.prefix), default=read.prefix)
        kept = max(had, min(until, backend.cached(alike, read.prefix)))
        seconds = self._seconds.setdefault(read.prefix, [])
        if kept > had:
            self._sharing.share(read.session, alike, kept)
            seconds[had:kept] = self._seconds[alike][had:kept]
            self._spared += sum(seconds[had:kept])
        begin = self._clock()
        done: VerifyDone = super().run(replace(work, prefill=replace(read, budget=until - kept)))
        if until > kept and done.prefilled == until:
            seconds[kept:until] = [(self._clock() - begin) / (until - kept)] * (until - kept)
        if done.prefilled == until > backend.cached(read.prefix, read.prefix):
            self._sharing.share(read.prefix, read.session, until)
        return replace(done, had={read.session: had})
