"""Processes that simulate side by side."""

from __future__ import annotations

import multiprocessing
import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing import resource_tracker
from multiprocessing.pool import Pool


@contextmanager
def side_by_side(jobs: int) -> Iterator[Pool]:
    """A pool that ends with the block. Ctrl-C is for whoever began it: a pool whose processes hear it as well may wait
    for them for ever.
    """
    with ExitStack() as stack:
        with _ctrl_c_put_off():
            pool = stack.enter_context(multiprocessing.get_context("spawn").Pool(jobs))
        yield pool


@contextmanager
def _ctrl_c_put_off() -> Iterator[None]:
    """Ctrl-C comes when the block has ended, and never to the processes that it starts."""
    heard: list[int] = []
    with ExitStack() as stack:
        # A mask is not enough: another thread may take the signal, and Python then interrupts the main one.
        if threading.current_thread() is threading.main_thread():
            handler = signal.signal(signal.SIGINT, lambda number, _: heard.append(number))
            stack.callback(signal.signal, signal.SIGINT, handler)
        if hasattr(signal, "pthread_sigmask"):
            resource_tracker.ensure_running()  # which would let Ctrl-C through again
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})  # processes inherit it
            stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
        yield
    if heard:
        signal.raise_signal(signal.SIGINT)
