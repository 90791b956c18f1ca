"""Ctrl-C stops the self-test even with thousands of mutants queued."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from conformance.mutants import selftest


def test_interrupt_drops_pending_mutants(monkeypatch: pytest.MonkeyPatch) -> None:
    begun: list[object] = []
    ending = threading.Event()

    class OneThread(ThreadPoolExecutor):
        def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
            super().shutdown(False, cancel_futures=cancel_futures)
            ending.set()
            super().shutdown(wait)

    def carry_out(order: object) -> None:
        """The first job gets Ctrl-C, and the next blocks until the pool shuts down."""
        begun.append(order)
        if len(begun) == 1:
            raise KeyboardInterrupt
        ending.wait()

    monkeypatch.setattr(selftest, "ProcessPoolExecutor", lambda jobs, mp_context: OneThread(1))
    monkeypatch.setattr(selftest, "carry_out", carry_out)
    with pytest.raises(KeyboardInterrupt):
        selftest.selftest(version="0", seed=1, jobs=1)
    assert len(begun) <= 2
