"""Time the steps of a running vLLM, as :mod:`dsdplab.profile` does for DSDP's engines."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from threading import Event, Thread
from typing import Any

from dsdplab.bench.vllm_engine import Engine
from dsdplab.profile.load import CONTEXT, ROWS
from dsdplab.profile.steps import shares as split_evenly
from dsdplab.profile.steps import tiled as repeat_to_length

STEPS = 6
"""Steps averaged into one sample. It is a mean because slow steps also count toward a response's time."""
BUSY_TOKENS = 32
"""Tokens per request while the engine runs as background load."""
NO_DRAFTERS = {"dsdp_max_drafters": 0}
"""``extra_args`` that hide a request from draft nodes."""


@dataclass(slots=True)
class EngineStepper:
    """Times steps with synthetic drafts (:mod:`dsdplab.bench._vllm_synthetic`), which cost the same as correct ones.

    :param text: token ids to build prompts from.
    """

    engine: Engine
    model: str
    text: Sequence[int]
    role: str = "verifier"

    def step(self, rows: int, sessions: int, context: int) -> float:
        """Return seconds per step for ``sessions`` requests with ``rows`` rows in total. Raises EngineFailed."""
        drafts = split_evenly(rows - sessions, sessions)
        return statistics.fmean(self.paces(STEPS + 1, [context] * sessions, drafts)[1:])

    def prefill(self, positions: int, context: int) -> float:
        """Return the seconds that prefilling ``positions`` tokens after ``context`` adds. Raises EngineFailed."""
        before = self.prefill(context, 0) if context else 0.0
        first, *others = self.paces(STEPS, [context + positions + 1], [0])  # every step computes the last row
        return max(first - statistics.fmean(others) - before, 0.0)

    def paces(self, tokens: int, prompts: Sequence[int], drafts: Sequence[int]) -> list[float]:
        """Return the seconds of each step for prompts of these lengths. The first step is the prefill."""
        options: dict[str, Any] = {"max_tokens": tokens, "temperature": 0.0, "ignore_eos": True}
        options["extra_args"] = {**NO_DRAFTERS, "made_up": list(drafts)}  # number of synthetic drafts per request
        # Generate, and keep only the step times.
        found: list[float] = self.engine.say([repeat_to_length(self.text, length) for length in prompts], **options)[
            "paces"
        ]
        return found


class BusyEngine:
    """Runs the engine as background load while another model is being profiled."""

    def __init__(self, stepper: EngineStepper) -> None:
        self.model = stepper.model
        self._stepper = stepper
        self._on = Event()
        self._thread: Thread | None = None

    def switch(self, on: bool) -> None:
        """Start or stop the background load. Stopping waits for the current request to finish."""
        if self._thread is not None:
            self._on.clear()
            self._thread.join()
            self._thread = None
        if on:
            self._on.set()
            self._thread = Thread(target=self._compute, daemon=True)
            self._thread.start()

    def _compute(self) -> None:
        while self._on.is_set():
            self._stepper.paces(BUSY_TOKENS, [CONTEXT], [ROWS[self._stepper.role] - 1])
