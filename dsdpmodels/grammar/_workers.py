"""The node's side of the worker processes that run grammars.

A grammar is an untrusted program. llguidance cannot be interrupted, and aborts its process when memory runs out. So
each matcher has its own worker, with limits on CPU time and memory, and a grammar that exceeds them fails only its own
response. :mod:`dsdpmodels.grammar._worker_process` is the worker's side.

A worker's state can always be rebuilt from the grammar and the token stream. So a worker may be reused for the next
matcher, or be stopped to free memory.

Without ``fork``, each worker would load its own tokenizer, so all matchers share one (:class:`_SharedWorker`).
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pickle
import socket
import subprocess
import sys
import threading
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, NamedTuple

import numpy as np

from dsdproto.sampling.grammar import GrammarError, GrammarStuck
from dsdpsystem._processes import CAN_FORK, NEW_PROCESS_GROUP

BYTE_VOCAB_SIZE = 257
"""Size of the byte vocabulary, which needs no tokenizer: one token per byte, plus a stop token."""
MAX_GRAMMAR_MEMORY = 96 << 20
"""Memory limit per grammar."""
MAX_POOL_MEMORY = 256 << 20
"""Memory limit for all workers of a vocabulary. Above it, the largest are stopped, and later rebuilt on demand."""
WORKER_BASE_BYTES = 3 << 20
"""Assumed memory use of a worker without a grammar."""
MAX_IDLE_WORKERS = 2
"""Maximum number of idle workers."""
MAX_COMPILING = 2
"""Maximum number of grammars that are compiled concurrently."""
MASK_SECONDS, ENTRY_SECONDS = 0.05, 1e-6
"""Average CPU seconds allowed per token mask: the minimum, and the allowance per vocabulary entry."""
MASK_BURST = 10
"""Factor by which a single mask may exceed that average."""


class Source(NamedTuple):
    """Everything needed to build a matcher."""

    kind: int
    grammar: bytes
    stop_tokens: tuple[int, ...]


class WorkerRequest(NamedTuple):
    """A request to a worker."""

    source: Source | None
    """the source of a new matcher; None continues with the existing one"""
    forced: bool
    """True requests the forced tokens, False the mask"""
    stream: tuple[int, ...]
    seconds: float
    """CPU time limit, after which the worker exits"""
    slot: int = 0
    """identifies one of the worker's matchers"""
    closed: tuple[int, ...] = ()
    """slots whose matchers the worker can drop"""


class Reply(NamedTuple):
    """A worker's response."""

    found: Any
    """the forced tokens, a bit-packed mask, or a GrammarError"""
    seconds: float
    """CPU time used"""
    grown: int
    """bytes of memory growth since the worker started"""


class OverBudget(GrammarStuck):
    """A grammar exceeded its CPU time or memory limit."""


@dataclass(eq=False, slots=True)
class _Worker:
    reading: IO[bytes]
    writing: IO[bytes]
    process: subprocess.Popen[bytes] | None = None
    """set if the worker is a direct child of this process"""
    source: Source | None = None
    """the most recent source that it was given"""
    owner: weakref.ref[WorkerMatcher] | None = None
    size: int = WORKER_BASE_BYTES

    @property
    def matcher(self) -> WorkerMatcher | None:
        return None if self.owner is None else self.owner()

    def ask(self, question: WorkerRequest) -> Reply | None:
        """Return the reply, or None if the process died during the request. Raises OSError if it was already dead."""
        pickle.dump(question, self.writing)
        self.writing.flush()
        with contextlib.suppress(EOFError, OSError, pickle.UnpicklingError):
            return pickle.load(self.reading)
        return None

    def end(self) -> None:
        """Stop the worker. A forked one exits when its input is closed."""
        for file in (self.reading, self.writing):
            with contextlib.suppress(OSError):
                file.close()
        if self.process is not None:
            self.process.kill()
            self.process.wait()


class Workers:
    """The thread-safe worker pool of one vocabulary. The first request waits for the tokenizer to load.

    :param directory: the model directory with the tokenizer; None selects the byte vocabulary.
    :param size: the vocabulary size.
    :param open_seconds: CPU time limit for compiling a grammar and computing its first mask.
    """

    def __init__(self, directory: Path | None, size: int, open_seconds: float) -> None:
        self.size, self.open_seconds = size, open_seconds
        self.mask_seconds = max(MASK_SECONDS, ENTRY_SECONDS * size)
        self._starter = _Starter(directory)
        self._lock, self._opening = threading.Lock(), threading.Semaphore(MAX_COMPILING)
        self._workers: list[_Worker] = []
        """the workers that are not busy, least recently used first"""
        weakref.finalize(self, _end, self._workers, self._starter)
        self._shared = None if CAN_FORK else _SharedWorker(self._starter, open_seconds)
        if self._shared is not None:
            weakref.finalize(self, self._shared.end)

    def open(self, kind: int, grammar: bytes, stop_tokens: Sequence[int]) -> WorkerMatcher:
        """Return a matcher in its initial state, with its first mask computed. Raises GrammarError."""
        matcher = WorkerMatcher(self, Source(int(kind), grammar, tuple(stop_tokens)))
        weakref.finalize(matcher, self._trim_pool)
        with self._opening:
            matcher.allowed(())
        return matcher

    def ask(self, matcher: WorkerMatcher, forced: bool, stream: tuple[int, ...], seconds: float) -> Reply | None:
        """Return the reply of the matcher's worker, or None if it exceeded a limit. Raises OSError if none can start.

        :param seconds: CPU time limit. A worker that has to compile the grammar first gets ``open_seconds``.
        """
        if self._shared is not None:
            return self._shared.ask(matcher, forced, stream, seconds)
        while True:
            worker = self._take(matcher)
            known = worker.matcher is matcher
            source, seconds = (None, seconds) if known else (matcher.source, self.open_seconds)
            reply: Reply | None = None
            try:
                reply = worker.ask(WorkerRequest(source, forced, stream, seconds))
            except OSError:
                continue  # The worker died before it got the request, so the grammar is not at fault.
            finally:
                self._put_back(worker, matcher, reply)
            return reply

    def _take(self, matcher: WorkerMatcher) -> _Worker:
        """Return the matcher's own worker, or else an idle one (preferably with the same grammar), or a new one."""
        with self._lock:
            own = [worker for worker in self._workers if worker.matcher is matcher]
            free = own or [worker for worker in self._workers if worker.matcher is None]
            if free:
                worker = max(free, key=lambda worker: worker.source == matcher.source)
                self._workers.remove(worker)
                return worker
        return self._starter.start()

    def _put_back(self, worker: _Worker, matcher: WorkerMatcher, reply: Reply | None) -> None:
        if reply is None:
            worker.end()
            return
        worker.owner, worker.source, worker.size = weakref.ref(matcher), matcher.source, WORKER_BASE_BYTES + reply.grown
        with self._lock:
            self._workers.append(worker)
        self._trim_pool()

    def _trim_pool(self) -> None:
        # The garbage collector may call this in a thread that holds the lock. The next request then cleans up.
        if self._lock.acquire(blocking=False):
            try:
                for worker in self._excess_workers():
                    self._workers.remove(worker)
                    worker.end()
            finally:
                self._lock.release()

    def _excess_workers(self) -> list[_Worker]:
        """Return the workers to stop. An idle one that has grown would leave the next grammar less than its limit."""
        idle = [worker for worker in self._workers if worker.matcher is None]
        kept = [worker for worker in idle if worker.size < MAX_GRAMMAR_MEMORY // 4][-MAX_IDLE_WORKERS:]
        to_stop = [worker for worker in idle if worker not in kept]
        left = [worker for worker in self._workers if worker not in to_stop]
        while sum(worker.size for worker in left) > MAX_POOL_MEMORY:
            to_stop.append(max(left[:-1], key=lambda worker: worker.size // WORKER_BASE_BYTES))
            left.remove(to_stop[-1])
        return to_stop


@dataclass(slots=True)
class _Tenant:
    """A matcher's slot and memory use in the shared worker."""

    slot: int
    size: int = 0
    """bytes by which the current process grew while it worked for this matcher"""
    evicted: bool = False


class _SharedWorker:
    """One process for all matchers of a vocabulary, capped at :data:`MAX_POOL_MEMORY` beyond its tokenizer.

    It is restarted when less than :data:`MAX_GRAMMAR_MEMORY` is left, so only a grammar over its limit hits the cap.
    After a restart the other matchers are rebuilt on demand.
    """

    def __init__(self, starter: _Starter, open_seconds: float) -> None:
        self._starter, self._open_seconds = starter, open_seconds
        self._lock, self._slots = threading.Lock(), itertools.count()
        self._tenants = weakref.WeakKeyDictionary[WorkerMatcher, _Tenant]()
        self._worker: _Worker | None = None
        self._loaded: set[int] = set()
        self._grown = 0

    def ask(self, matcher: WorkerMatcher, forced: bool, stream: tuple[int, ...], seconds: float) -> Reply | None:
        """See :meth:`Workers.ask`. Raises :class:`OverBudget` for a matcher that was evicted."""
        with self._lock:
            first = matcher not in self._tenants
            tenant = self._tenants.setdefault(matcher, _Tenant(next(self._slots)))
            if tenant.evicted:
                raise OverBudget(
                    "this request's grammar was dropped: the open grammars take too much memory "
                    "together, and this is one of the largest"
                )
            reply = None
            try:
                reply = self._exchange(WorkerRequest(matcher.source, forced, stream, seconds, tenant.slot), first)
            finally:
                if reply is None:
                    self.end()
            return reply if reply is not None and self._charge(tenant, reply.grown) else None

    def _exchange(self, request: WorkerRequest, first: bool) -> Reply | None:
        while True:
            self._worker = self._worker or self._starter.start()
            loaded = request.slot in self._loaded
            closed = self._loaded - {tenant.slot for tenant in self._tenants.values()}
            self._loaded = (self._loaded - closed) | {request.slot}
            source, seconds = (None, request.seconds) if loaded else (request.source, self._open_seconds)
            try:
                reply = self._worker.ask(request._replace(source=source, seconds=seconds, closed=tuple(closed)))
            except OSError:
                self.end()
                continue
            # A rebuild costs the matcher no credit, since another grammar may have caused the restart.
            return reply if reply is None or loaded or first else reply._replace(seconds=0.0)

    def _charge(self, tenant: _Tenant, grown: int) -> bool:
        """Attribute the process's growth to ``tenant``, and return whether that is still within its limit."""
        tenant.size, self._grown = max(tenant.size + grown - self._grown, 0), grown
        if tenant.size > MAX_GRAMMAR_MEMORY:
            self.end()
            return False
        if grown > (threshold := MAX_POOL_MEMORY - MAX_GRAMMAR_MEMORY):
            # Without some slack, rebuilding the same matchers would cause the next restart.
            tenants = sorted(self._tenants.values(), key=lambda each: each.size)
            while sum(each.size for each in tenants) > threshold * 3 // 4:
                tenants.pop().evicted = True
            self.end()
        return True

    def end(self) -> None:
        """Stop the process. The next request starts another."""
        if self._worker is not None:
            self._worker.end()
        self._worker, self._loaded, self._grown = None, set(), 0
        for tenant in self._tenants.values():
            tenant.size = 0


class WorkerMatcher:
    """A :class:`dsdproto.sampling.grammar.GrammarMatcher` that delegates to a worker. Not thread-safe.

    Each request adds ``mask_seconds`` to its CPU time credit. Once the credit is used up, that request and all later
    ones raise :class:`OverBudget`.
    """

    def __init__(self, workers: Workers, source: Source) -> None:
        self.source, self._workers = source, workers
        self._credit = workers.open_seconds
        self._refusal = ""
        self._last: tuple[tuple[int, ...], np.ndarray] | None = None
        """the last stream and its mask"""

    def allowed(self, stream: Sequence[int]) -> np.ndarray:
        key = tuple(stream)
        if self._last is None or self._last[0] != key:
            bits = np.frombuffer(self._ask(False, key), np.uint8)
            self._last = key, np.unpackbits(bits, count=self._workers.size).view(bool)
        return self._last[1]

    def forced(self, stream: Sequence[int]) -> list[int]:
        return self._ask(True, tuple(stream))

    def _ask(self, forced: bool, stream: tuple[int, ...]) -> Any:
        if self._refusal:
            raise OverBudget(self._refusal)
        workers = self._workers
        try:
            reply = workers.ask(self, forced, stream, self._credit)
        except OSError as error:
            raise GrammarError(f"no process can be started for the grammar: {error}") from error
        if reply is None or reply.seconds > self._credit:
            work = f"{workers.open_seconds:g} s of CPU time to compile"
            if self._last is not None:
                work = f"{1000 * workers.mask_seconds:.0f} ms of CPU time per token"
            self._refusal = f"the grammar takes more than {work}, or more than {MAX_GRAMMAR_MEMORY >> 20} MiB of memory"
            raise OverBudget(self._refusal)
        self._credit = min(self._credit - reply.seconds + workers.mask_seconds, MASK_BURST * workers.mask_seconds)
        if isinstance(reply.found, GrammarError):
            raise reply.found
        return reply.found


class _Starter:
    """Starts workers: by forking a process that has loaded the tokenizer or, without ``fork``, as new processes."""

    def __init__(self, directory: Path | None) -> None:
        program = "from dsdpmodels.grammar._worker_process import main; main()"
        self._command = [sys.executable, "-P", "-c", program, "" if directory is None else str(directory.absolute())]
        self._lock = threading.Lock()
        self._parent: tuple[subprocess.Popen[bytes], socket.socket] | None = None
        """the fork server, and the socket over which it receives a connection for each new worker"""

    def start(self) -> _Worker:
        """Start a worker and wait until it is ready. Raises OSError."""
        worker = self._fork() if CAN_FORK else self._spawn()
        with contextlib.suppress(ConnectionError):
            if worker.reading.read(1):
                return worker
        worker.end()
        raise OSError(
            f"the grammar worker exited at startup; run `{subprocess.list2cmdline(self._command)}` to see why"
        )

    def _fork(self) -> _Worker:
        ours, theirs = socket.socketpair()
        with self._lock, ours, theirs:
            if self._parent is None or self._parent[0].poll() is not None:
                self.end()
                control, given = socket.socketpair()
                with given:
                    self._parent = self._run(given.fileno(), subprocess.DEVNULL), control
            socket.send_fds(self._parent[1], [b"+"], [theirs.fileno()])
            return _Worker(ours.makefile("rb"), ours.makefile("wb"))

    def _spawn(self) -> _Worker:
        process = self._run(subprocess.PIPE, subprocess.PIPE)
        assert process.stdout is not None and process.stdin is not None
        return _Worker(process.stdout, process.stdin, process)

    def _run(self, stdin: int, stdout: int) -> subprocess.Popen[bytes]:
        environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path)),
            # A process that forks must have no threads.
            "OPENBLAS_NUM_THREADS": "1",
            "TOKENIZERS_PARALLELISM": "false",
        }
        # Workers are detached so that Ctrl-C does not reach them: the node needs them to finish its responses.
        quiet = subprocess.DEVNULL
        return subprocess.Popen(
            self._command, stdin=stdin, stdout=stdout, stderr=quiet, env=environment, **NEW_PROCESS_GROUP
        )

    def end(self) -> None:
        if self._parent is not None:
            (process, control), self._parent = self._parent, None
            control.close()
            process.kill()
            process.wait()


def _end(workers: Sequence[_Worker], starter: _Starter) -> None:
    for worker in workers:
        worker.end()
    starter.end()
