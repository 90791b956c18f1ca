"""Ctrl-C stops the simulator's worker processes at any point."""

from __future__ import annotations

import _thread
import multiprocessing
import multiprocessing.util
import os
import signal
from collections.abc import Iterator
from multiprocessing import resource_tracker
from typing import Any

import pytest

from dsdplab.simulator.pool import process_pool


@pytest.fixture(autouse=True)
def restore_sigint() -> Iterator[None]:
    """Restore SIGINT handling, which is disabled when tests run in the background."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


def test_ctrl_c_while_processes_start_leaves_none_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    """A half-started worker prints a traceback. A signal mask cannot help, as another thread may get the signal."""
    resource_tracker.ensure_running()
    spawn, started = multiprocessing.util.spawnv_passfds, []

    def interrupted(*arguments: Any) -> int:
        started.append(spawn(*arguments))
        _thread.interrupt_main()
        return started[-1]

    monkeypatch.setattr(multiprocessing.util, "spawnv_passfds", interrupted)
    with pytest.raises(KeyboardInterrupt), process_pool(2):
        pytest.fail("Ctrl-C was lost")
    assert len(started) == 2 and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    for number in started:
        with pytest.raises(ProcessLookupError):
            os.kill(number, 0)
