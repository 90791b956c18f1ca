"""An NVIDIA driver that computes and copies nothing. It only makes its callers wait as long as a card would."""

from __future__ import annotations

import ctypes
import threading
import time
from collections.abc import Callable
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any

import numpy as np
from llvmlite import ir

from dsdpmodels.own.cuda.driver import MIN_DRIVER_VERSION, SIGNATURES, Card, Driver
from dsdpmodels.own.jit import Emitter, Library, i32, i64

CARD = Card(0, "Stand-in", "stand-in", (9, 0), 132, 80 << 30, 227 << 10, integrated=False, bandwidth=4.8e12)
RETURN_HANDLES = frozenset(
    {"cuMemAlloc_v2", "cuStreamCreate", "cuModuleLoadData", "cuModuleGetFunction", "cuGraphInstantiateWithFlags"}
)
HANDLE_STEP = 1 << 36
"""Addresses on the device are never accessed, but must not overlap."""


class CardSchedule:
    """The card that all models share. It does one piece of work at a time."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._busy_until = 0.0

    def reserve(self, seconds: float) -> float:
        """Add work, and return the `time.perf_counter` at which it ends."""
        with self._lock:
            self._busy_until = max(self._busy_until, time.perf_counter()) + seconds
            return self._busy_until


class StandInDriver(Driver):
    """One model's driver. Each call converts its arguments and releases the GIL as a real one does.

    A synchronization waits for all of the model's work, whichever thread has queued it. It spins, as NVIDIA's driver
    does by default, so it takes a core. Other calls return at once.
    """

    def __init__(self, schedule: CardSchedule) -> None:
        # This C function ignores its arguments, needs no GIL and returns 0, which means success.
        no_op = _address_of(ctypes.pythonapi.Py_IsFinalizing)
        functions = {name: ctypes.CFUNCTYPE(ctypes.c_int, *kinds)(no_op) for name, kinds in SIGNATURES.items()}
        self._library: Any = SimpleNamespace(**functions)
        self.version = MIN_DRIVER_VERSION
        self._handles = count(HANDLE_STEP, HANDLE_STEP)
        self._pinned: dict[object, np.ndarray] = {}
        self._schedule = schedule
        self._done_at = 0.0
        self._results: list[Callable[[], None]] = []
        self._spin_until = _compile_spin()

    def occupy(self, seconds: float) -> None:
        """Let the work that was just queued take this long. All models share one card, so it may have to wait."""
        self._done_at = self._schedule.reserve(seconds)

    def defer(self, write_results: Callable[[], None]) -> None:
        """Call a function during the next wait for the card, in place of the kernels that were just queued."""
        self._results.append(write_results)

    def call(self, name: str, *arguments: Any) -> None:
        super().call(name, *arguments)
        if name == "cuStreamSynchronize":
            self._wait()
        elif name in RETURN_HANDLES:
            arguments[0]._obj.value = next(self._handles)
        elif name == "cuMemAllocHost_v2":
            memory = np.zeros(arguments[1], np.uint8)
            self._pinned[memory.ctypes.data] = memory
            arguments[0]._obj.value = memory.ctypes.data
        elif name == "cuMemFreeHost":
            del self._pinned[arguments[0]]

    def _wait(self) -> None:
        results, self._results = self._results, []
        for write_results in results:
            write_results()
        self._spin_until(round(self._done_at * 1e9))


def _address_of(function: Any) -> int:
    return ctypes.cast(function, ctypes.c_void_p).value or 0


def _compile_spin() -> Callable[[int], None]:
    """Return a function that polls the clock without the GIL, until `time.perf_counter_ns` reaches its argument."""
    e = Emitter(ir.Module("dsdp_spin"), "spin", [i64, i64], public=True)
    (clock, deadline), now = e.fn.args, e.var(i64(0))
    poll, done = e.fn.append_basic_block("poll"), e.fn.append_basic_block("done")
    e.b.branch(poll)
    e.b.position_at_end(poll)
    e.b.call(e.b.inttoptr(clock, ir.FunctionType(i32, [i64.as_pointer()]).as_pointer()), [now])
    e.b.cbranch(e.b.icmp_signed("<", e.get(now), deadline), poll, done)
    e.b.position_at_end(done)
    e.finish()
    return partial(Library(e.module).function("spin"), _address_of(ctypes.pythonapi.PyTime_PerfCounterRaw))
