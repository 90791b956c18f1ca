"""Executors of a target whose layers lie on several machines: that of its head, and that of a stage."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from dataclasses import replace
from queue import SimpleQueue
from typing import overload

from dsdpmodels.base import TargetBackend
from dsdpmodels.parts import ComputesHead
from dsdproto.roles.work import GrammarDone, GrammarWork, RowsGiven, RowsWanted, VerifyDone, VerifyWork
from dsdproto.sampling.grammar import GrammarEngine
from reference_nodes.runtime._stage_executor import FORGOTTEN as FORGOTTEN
from reference_nodes.runtime._stage_executor import StageExecutor as StageExecutor
from reference_nodes.runtime.executors import VerifyExecutor

ABANDONED = "the node ended before this job had its rows"


class _Job(threading.Thread):
    """Work that is under way, in a thread of its own."""

    def __init__(self, number: int, verifier: VerifyExecutor, work: VerifyWork) -> None:
        super().__init__(name="dsdp-head", daemon=True)
        self.number = number
        self.results: SimpleQueue[VerifyDone | RowsWanted | BaseException] = SimpleQueue()
        self.given: SimpleQueue[RowsGiven] = SimpleQueue()
        self.waits = False
        """for rows"""
        self.error = ""
        """why there are none for the rest of it"""
        self._verifier, self._work = verifier, work

    def run(self) -> None:
        try:
            self.results.put(self._verifier.run(self._work))
        except BaseException as error:
            self.results.put(error)

    def ask(self, wanted: RowsWanted) -> RowsGiven:
        """In this thread."""
        if self.error:
            return RowsGiven(b"", error=self.error)
        self.results.put(replace(wanted, forward=self.number))
        given = self.given.get()
        self.error = self.error or given.error  # others of the same job are not to wait for it again
        return given


class HeadExecutor:
    """:class:`VerifyWork` on a target that needs rows from elsewhere in the middle of it. The job then stops, and its
    result is :class:`RowsWanted`; with :class:`RowsGiven` it goes on. Meanwhile others may begin, for other sessions.

    The model is called as any other is, by threads that wait inside that call: all but one at any time.
    """

    def __init__(self, head: ComputesHead, *, inline: bool = False, grammars: Sequence[GrammarEngine] = ()) -> None:
        self.inline, self._head, self._grammars = inline, head, grammars
        self._verifier: VerifyExecutor | None = None
        self._jobs: dict[int, _Job] = {}
        self._count = 0

    def assemble(self, digests: Sequence[bytes], parts: int, slots: int, max_context: int) -> TargetBackend:
        """The whole target, from now on; arguments as of `ComputesHead.target`. Raises ModelError."""
        self.close()
        backend = self._head.target(digests, parts, slots, max_context, _ask)
        self._verifier = VerifyExecutor(backend, inline=self.inline, grammars=self._grammars)
        return backend

    @property
    def backend(self) -> TargetBackend | None:
        """None: it is not yet whole."""
        return None if self._verifier is None else self._verifier.backend

    @property
    def grammars(self) -> Iterable[str]:
        """Names of its engines for grammars, once the target is whole."""
        return () if self._verifier is None else self._verifier.grammars

    @overload
    def run(self, work: VerifyWork | RowsGiven) -> VerifyDone | RowsWanted: ...
    @overload
    def run(self, work: GrammarWork) -> GrammarDone: ...
    def run(self, work: VerifyWork | RowsGiven | GrammarWork) -> VerifyDone | RowsWanted | GrammarDone:
        """See :class:`VerifyExecutor`."""
        assert self._verifier is not None, "no work comes before the target is whole"
        if isinstance(work, GrammarWork):
            return self._verifier.run(work)
        if isinstance(work, VerifyWork):
            self._count += 1
            job = self._jobs[self._count] = _Job(self._count, self._verifier, work)
            job.start()
        else:
            job = self._jobs[work.forward]
            job.waits = False
            job.given.put(work)
        result = job.results.get()
        if isinstance(result, RowsWanted):
            job.waits = True
            return result
        del self._jobs[job.number]
        if isinstance(result, BaseException):
            raise result
        return result

    def close(self) -> None:
        """Nobody goes on with what is under way."""
        for job in list(self._jobs.values()):
            job.error = ABANDONED
            if job.waits:  # otherwise somebody still waits for its result, who has it soon
                job.given.put(RowsGiven(b"", error=ABANDONED))
                job.join()
                del self._jobs[job.number]


def _ask(wanted: RowsWanted) -> RowsGiven:
    job = threading.current_thread()
    assert isinstance(job, _Job)
    return job.ask(wanted)
