"""A long prompt takes a processor minutes, and a benchmark asks it in many ways. So it is computed only once."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import replace
from typing import Any

from dsdplab.simulator.plan.live import Clock
from dsdpmodels.base import SharesPrefixes, TargetBackend
from dsdproto.roles.work import PrefillItem, VerifyDone, VerifyWork
from reference_nodes.runtime.executors import VerifyExecutor

LONG = 128
"""Positions from which on a prompt is kept."""


class ReadOnce(VerifyExecutor):
    """Hands out the KV cache of a text that it has read before, piece by piece, and :meth:`clock` moves by what each
    piece took then. So nodes see what they would see if it were read again.

    :param backend: one that shares prefixes.
    """

    def __init__(self, backend: TargetBackend, clock: Clock) -> None:
        super().__init__(backend)
        assert isinstance(backend, SharesPrefixes)
        self._sharing, self._clock, self._spared = backend, clock, 0.0
        self._seconds: dict[tuple[int, ...], list[float]] = {}
        """by text, which is its key in the backend too: what each of its positions took"""

    def clock(self) -> float:
        """The given one, and all time that was spared."""
        return self._clock() + self._spared

    def begin(self, key: Hashable, prompt: Sequence[int]) -> None:
        """Begin a session of the backend with what is kept of its prompt."""
        self._sharing.share(key, tuple(prompt[:-1]), len(prompt))

    def run(self, work: Any) -> Any:
        """See :class:`VerifyExecutor`."""
        read = work.prefill if isinstance(work, VerifyWork) and not work.score else None
        return super().run(work) if read is None or len(read.prefix) < LONG else self._read(work, read)

    def _read(self, work: VerifyWork, read: PrefillItem) -> VerifyDone:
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
