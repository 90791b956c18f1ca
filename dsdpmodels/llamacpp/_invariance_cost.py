"""Measure what batch invariance costs on this CPU, by timing a model against a repacked copy of it."""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass
from pathlib import Path

from dsdpmodels import memory
from dsdpmodels.base import BackendError, UnsupportedModel
from dsdpmodels.compute import NO_BATCH_INVARIANCE

from ._probe_cache import cached
from .model import Context, Model, Row

PREFILL_ROWS = 16
REPEATS = 3
MEMORY_FACTOR = 2.5
"""Free memory that the measurement needs, relative to the weights. The mapped file itself counts as free."""


@dataclass(frozen=True, slots=True)
class Speedup:
    """The speed of the fastest settings over the current ones, in a short context."""

    prefill: float
    decode: float


def cost_note(model: Model, gguf: Path, threads: int, decode_rows: int, key: str) -> str:
    """Return the startup message that names the option, with its speedup if a second copy of the weights fits.

    `decode_rows`: the batch size that one token is padded to. `key`: identifies the weights, build and CPU.
    """
    gain = "is usually faster"
    with contextlib.suppress(MemoryError, BackendError, UnsupportedModel):  # the model runs without the figure
        speedup = cached(f"speedup {key} {threads}", Speedup, lambda: _measure(model, gguf, threads, decode_rows))
        gain = f"prefills {speedup.prefill:.1f} and decodes {speedup.decode:.1f} times as fast on this machine"
    return f"note: with {NO_BATCH_INVARIANCE}, llama.cpp {gain}, but does not guarantee bit-identical output"


def _measure(model: Model, gguf: Path, threads: int, decode_rows: int) -> Speedup:
    if memory.free_bytes() < MEMORY_FACTOR * model.size:
        raise MemoryError("a second copy of the weights does not fit")
    current = model.open(256, threads, PREFILL_ROWS, snapshots=0)
    fastest = Model(model.library, gguf, model.device, fast=True).open(256, threads, PREFILL_ROWS, snapshots=0)

    def ratio(current_rows: list[Row], fastest_rows: list[Row]) -> float:
        # Taking turns and keeping the minimum excludes warm-up and other programs' load.
        times = [(_seconds(current, current_rows), _seconds(fastest, fastest_rows)) for _ in range(REPEATS)]
        return min(pair[0] for pair in times) / min(pair[1] for pair in times)

    prompt = [Row(at, at, (0,), False) for at in range(PREFILL_ROWS)]
    step = [row._replace(wanted=True) for row in prompt[:decode_rows]]
    return Speedup(ratio(prompt, prompt), ratio(step, step[:1]))


def _seconds(context: Context, rows: list[Row]) -> float:
    context.clear()
    start = time.perf_counter()
    context.decode(rows)
    return time.perf_counter() - start
