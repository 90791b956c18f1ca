"""Ctrl-C ends the simulator's processes, whenever it comes."""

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

from dsdplab.simulator.pool import side_by_side


@pytest.fixture(autouse=True)
def ctrl_c_is_heard() -> Iterator[None]:
    """Where tests run in the background, it is ignored."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


def test_ctrl_c_while_processes_start_leaves_none_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    """One that is left half started prints a traceback. No signal mask prevents it, since another thread may take the
    signal.
    """
    resource_tracker.ensure_running()
    spawn, started = multiprocessing.util.spawnv_passfds, []

    def interrupted(*arguments: Any) -> int:
        started.append(spawn(*arguments))
        _thread.interrupt_main()
        return started[-1]

    monkeypatch.setattr(multiprocessing.util, "spawnv_passfds", interrupted)
    with pytest.raises(KeyboardInterrupt), side_by_side(2):
        pytest.fail("Ctrl-C was lost")
    assert len(started) == 2 and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    for number in started:
        with pytest.raises(ProcessLookupError):
            os.kill(number, 0)
