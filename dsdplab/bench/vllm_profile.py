"""Steps of a running vLLM for a profile, as :mod:`dsdplab.profile` has them of our own engines."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from threading import Event, Thread
from typing import Any

from dsdplab.bench.vllm_engine import Engine
from dsdplab.profile.load import CONTEXT, ROWS
from dsdplab.profile.steps import shares, tiled

STEPS = 6
"""Of which one sample is the mean: an answer takes the sum of its steps, the slow ones too."""
BUSY_TOKENS = 32
UNSEEN = {"dsdp_max_drafters": 0}
"""``extra_args`` of a request that no draft node hears of."""


@dataclass(slots=True)
class EngineStepper:
    """Steps with made-up drafts (:mod:`dsdplab.bench.vllm_made_up`): they cost what right ones do.

    :param text: ids that prompts are made of.
    """

    engine: Engine
    model: str
    text: Sequence[int]
    role: str = "verifier"

    def step(self, rows: int, sessions: int, context: int) -> float:
        """Seconds of a step for ``sessions`` requests with ``rows`` rows in all. Raises EngineFailed."""
        drafts = shares(rows - sessions, sessions)
        return statistics.fmean(self.paces(STEPS + 1, [context] * sessions, drafts)[1:])

    def prefill(self, positions: int, context: int) -> float:
        """Seconds by which ``positions`` of a prompt after ``context`` others make a step longer. Raises as above."""
        before = self.prefill(context, 0) if context else 0.0
        first, *others = self.paces(STEPS, [context + positions + 1], [0])  # any step has the last row
        return max(first - statistics.fmean(others) - before, 0.0)

    def paces(self, tokens: int, prompts: Sequence[int], drafts: Sequence[int]) -> list[float]:
        """Seconds of each step for prompts of these lengths. The first one reads them."""
        asked: dict[str, Any] = {"max_tokens": tokens, "temperature": 0.0, "ignore_eos": True}
        asked["extra_args"] = {**UNSEEN, "made_up": list(drafts)}
        found: list[float] = self.engine.say([tiled(self.text, length) for length in prompts], **asked)["paces"]
        return found


class BusyEngine:
    """The same engine as what computes beside another model, on and off."""

    def __init__(self, stepper: EngineStepper) -> None:
        self.model = stepper.model
        self._stepper = stepper
        self._on = Event()
        self._thread: Thread | None = None

    def switch(self, on: bool) -> None:
        """Let it compute, or stand still; returns when it does."""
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
