"""A process pool for running simulations in parallel."""

from __future__ import annotations

import multiprocessing
import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing import resource_tracker
from multiprocessing.pool import Pool


@contextmanager
def process_pool(jobs: int) -> Iterator[Pool]:
    """Yield a pool that is terminated when the block exits.

    Only the parent receives Ctrl-C. If the workers did too, the pool could wait for them forever.
    """
    with ExitStack() as stack:
        with _defer_sigint():
            pool = stack.enter_context(multiprocessing.get_context("spawn").Pool(jobs))
        yield pool


@contextmanager
def _defer_sigint() -> Iterator[None]:
    """Defer Ctrl-C until the block exits, and block it permanently in processes started within the block."""
    received: list[int] = []
    with ExitStack() as stack:
        # A mask is not enough: another thread may take the signal, and Python then interrupts the main one.
        if threading.current_thread() is threading.main_thread():
            handler = signal.signal(signal.SIGINT, lambda number, _: received.append(number))
            stack.callback(signal.signal, signal.SIGINT, handler)
        if hasattr(signal, "pthread_sigmask"):
            resource_tracker.ensure_running()  # starting it later would unblock SIGINT
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})  # processes inherit it
            stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
        yield
    if received:
        signal.raise_signal(signal.SIGINT)
