"""The worker process of :mod:`dsdpmodels.grammar._workers`. It serves one request at a time, and exits at its limits.

Its argument is a model directory, or empty for the byte vocabulary. If standard input is a socket, this process is a
fork server, and receives a connection over it for each new worker. Otherwise it is the worker, on stdin and stdout.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import pickle
import signal
import socket
import stat
import sys
import threading
import time
from functools import lru_cache, partial
from pathlib import Path
from typing import IO, Any

import numpy as np

from dsdpmodels.files._tokenizer.loader import TokenizerFiles
from dsdproto.sampling.grammar import GrammarError
from dsdpsystem._limits import cap_memory, limit_cpu_time
from dsdpsystem._memory import writable

from ._compile_limits import writes_json
from ._matcher import STACK_BYTES, LibraryMatcher, build
from ._vocabulary import TokenizerAdapter
from ._workers import BYTE_VOCAB_SIZE, MAX_GRAMMAR_MEMORY, MAX_POOL_MEMORY, Reply, Source, WorkerRequest
from .digits import Digits

MAX_CACHED_GRAMMARS = 8
"""Number of compiled grammars that a worker caches. Programs send the same ones repeatedly."""
TIMEOUT_FACTOR = 4
"""Wall-clock timeout as a multiple of the CPU time limit, on systems without a CPU timer."""


class _Vocabulary:
    """A tokenizer in llguidance's form, with a cache of the grammars compiled for it."""

    def __init__(self, directory: str) -> None:
        from llguidance import LLTokenizer, TokenizerWrapper

        self._digits: Digits | None = None
        if directory:
            files = TokenizerFiles(Path(directory))
            entries = files.entries()
            adapter = TokenizerAdapter(json.loads(files.open().to_str()), entries)
            tokens, self._size = LLTokenizer(TokenizerWrapper(adapter)), len(entries)
            self._digits = Digits(adapter.tokens[: self._size])
        else:
            tokens, self._size = LLTokenizer("byte"), BYTE_VOCAB_SIZE
        self._compiled = lru_cache(MAX_CACHED_GRAMMARS)(partial(build, tokens))

    def open(self, source: Source) -> LibraryMatcher:
        digits = self._digits if writes_json(source.kind, source.grammar) else None
        return LibraryMatcher(self._compiled(source.kind, source.grammar), self._size, source.stop_tokens, digits)


def main() -> None:
    """Serve requests until the input is closed."""
    vocabulary = _Vocabulary(sys.argv[1])
    threading.stack_size(STACK_BYTES)
    if stat.S_ISSOCK(os.fstat(0).st_mode):
        _fork_workers(vocabulary, socket.socket(fileno=0))
    else:
        _work(vocabulary, sys.stdin.buffer, sys.stdout.buffer, MAX_POOL_MEMORY)


def _fork_workers(vocabulary: _Vocabulary, control: socket.socket) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # Nobody waits for the workers.
    writable()  # Trigger its imports now, so that all workers share them.
    gc.freeze()  # A garbage collection would write to the pages that the workers share.
    while fds := socket.recv_fds(control, 1, 1)[1]:
        with socket.socket(fileno=fds[0]) as link:
            if os.fork() == 0:
                control.close()
                try:
                    _work(vocabulary, link.makefile("rb"), link.makefile("wb"), MAX_GRAMMAR_MEMORY)
                finally:
                    os._exit(0)


def _work(vocabulary: _Vocabulary, reading: IO[bytes], writing: IO[bytes], max_bytes: int) -> None:
    # A new thread gets the large stack. With glibc it also gets its own heap, whose growth is due to the grammar.
    thread = threading.Thread(target=_serve, args=(vocabulary, reading, writing, max_bytes))
    thread.start()
    thread.join()


def _serve(vocabulary: _Vocabulary, reading: IO[bytes], writing: IO[bytes], max_bytes: int) -> None:
    baseline_bytes = writable()
    if baseline_bytes:
        cap_memory(baseline_bytes + max_bytes)
    writing.write(b"+")
    matchers: dict[int, LibraryMatcher] = {}
    with contextlib.suppress(EOFError):
        while True:
            writing.flush()
            request: WorkerRequest = pickle.load(reading)
            for slot in request.closed:
                matchers.pop(slot, None)
            before = time.process_time()
            limit_cpu_time(request.seconds, TIMEOUT_FACTOR)
            found: Any
            try:
                if request.source is not None:
                    matchers[request.slot] = vocabulary.open(request.source)
                found = _answer(matchers[request.slot], request)
            except GrammarError as error:
                found = error
            limit_cpu_time(0, TIMEOUT_FACTOR)
            pickle.dump(Reply(found, time.process_time() - before, max(writable() - baseline_bytes, 0)), writing)


def _answer(matcher: LibraryMatcher, request: WorkerRequest) -> list[int] | bytes:
    if request.forced:
        return matcher.forced(request.stream)
    return np.packbits(matcher.allowed(request.stream)).tobytes()
