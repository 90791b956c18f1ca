"""The test model TM-1 with simulated latency: it sleeps as long as a real device would compute, using no CPU time.

This is for benchmarking everything except the model. ``tm-1:v=4096,s=7@14,2,2.5`` takes 14 ms per forward pass, 2 ms
per additional row, and 2.5 ms per prompt token.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass

from dsdpmodels.base import BadRequest, Choose, Rows, TreeRequest
from dsdpmodels.tm1 import Tm1Target, parse_options
from dsdproto.testmodel import TestModel

_TIMINGS = re.compile(r"(\d{1,5}(?:\.\d+)?),(\d{1,5}(?:\.\d+)?),(\d{1,5}(?:\.\d+)?)")


@dataclass(frozen=True, slots=True)
class Device:
    """The latencies of a simulated device, in milliseconds."""

    forward: float
    """Milliseconds for a forward pass of one row."""
    row: float
    """Milliseconds per additional row."""
    position: float
    """Milliseconds per prompt token, in addition to the forward pass."""

    @classmethod
    def parse(cls, text: str) -> Device:
        """Parse a string such as "14,2,2.5". Raises BadRequest."""
        found = _TIMINGS.fullmatch(text)
        if found is None:
            raise BadRequest(
                f"{text!r} is not a device timing like 14,2,2.5 (ms per forward pass, per extra "
                "token in a pass, and per prompt token)"
            )
        return cls(*map(float, found.groups()))


class SimulatedTarget(Tm1Target):
    """TM-1 on a simulated device (see `TargetBackend`).

    It does not transfer its state, because the cost of a transfer depends on the size of a real model's state.
    """

    layout = ""

    def __init__(
        self,
        model: TestModel,
        device: Device,
        capacity: int | None = None,
        max_context: int | None = None,
        *,
        clock: Callable[[], float] = time.perf_counter,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        super().__init__(model, capacity, max_context)
        self.device, self._clock, self._sleep = device, clock, sleep

    def prefill(self, key: Hashable, prefix: Sequence[int], budget: int) -> int:
        """Compute at most `budget` more positions of `prefix`; returns how many are now computed."""
        begin, before = self._clock(), self.cached(key, prefix)
        computed = super().prefill(key, prefix, budget)
        if computed > before:
            self._sleep_until(begin, self.device.forward + self.device.position * (computed - before))
        return computed

    def score(self, requests: Sequence[TreeRequest]) -> list[Rows]:
        """Return the logits for every node of every request."""
        begin = self._clock()
        rows = sum(max(1, len(r.prefix) - self.cached(r.key, r.prefix)) + len(r.tokens) for r in requests)
        scored = super().score(requests)
        self._sleep_until(begin, self.device.forward + self.device.row * (rows - 1))
        return scored

    def guess(self, key: Hashable, prefix: Sequence[int], count: int, choose: Choose) -> list[int]:
        """Return the target's own draft tokens (see `Guesses`). Each takes as long as an additional row."""
        begin = self._clock()
        guesses = super().guess(key, prefix, count, choose)
        self._sleep_until(begin, self.device.row * len(guesses))
        return guesses

    def _sleep_until(self, begin: float, milliseconds: float) -> None:
        """Sleep until ``milliseconds`` after ``begin``."""
        self._sleep(max(0.0, begin + milliseconds / 1000 - self._clock()))


def simulated_target(
    options: str, device: str, capacity: int | None = None, max_context: int | None = None
) -> SimulatedTarget:
    """Create a target from the name's `options` (after "tm-1:") and `device` (after "@"). Raises BadRequest."""
    return SimulatedTarget(parse_options(options), Device.parse(device), capacity, max_context)
