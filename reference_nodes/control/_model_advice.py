"""Describe the response quality to expect from a model, and suggest a better one that this machine can run."""

from __future__ import annotations

import time
from dataclasses import dataclass

import numpy as np

from dsdpmodels import memory
from dsdpmodels._memory_check import BYTES_4BIT, BYTES_16BIT, KNOWN, builtin_engine_bytes, estimate_from_headers
from dsdpmodels.files._modelfile import renderer_of
from dsdpmodels.files.models_store import Q4, ModelError, locate
from dsdpmodels.files.scratch import size_text
from dsdpmodels.files.tokens import Text

QUALITY_BY_SIZE = (
    (250_000_000, "a quick first run: its answers are often wrong"),
    (1_000_000_000, "simple questions; its answers are sometimes wrong"),
    (3_000_000_000, "everyday questions and short texts; check facts and arithmetic"),
    (9_000_000_000, "most questions, longer texts and some code; check facts"),
)
"""(parameter count, description): the first entry that is larger than the model applies."""
BEST = "most questions, texts and code; check what matters"
"""Description of a model that is larger than all of those."""
MAX_SECONDS_PER_TOKEN = 0.25
"""Maximum seconds per token, without drafting, for a model to be recommended."""
MAX_MEMORY_FRACTION = 0.6
"""Fraction of the free memory that a recommended model may fill. Its KV cache and a draft model need the rest."""
BANDWIDTH_PROBE_VALUES = 1 << 23
"""Number of float64 values that are read to measure memory bandwidth."""


@dataclass(frozen=True, slots=True)
class Recommendation:
    """A recommended model with better responses."""

    name: str
    memory: int
    """bytes of memory that it needs"""
    fetch: int
    """bytes to download"""
    slower: float
    """its time per token, relative to the current model"""

    def text(self) -> str:
        fetched = f"{size_text(self.fetch)} to download, " if self.fetch else ""
        pace = f"; a token takes about {self.slower:.0f} times as long" if self.slower >= 1.5 else ""
        return f"{fetched}{size_text(self.memory)} of memory{pace}"


@dataclass(frozen=True, slots=True)
class Advice:
    """What a model is good for, and a larger one that this machine could run."""

    expect: str
    better: Recommendation | None = None


def advise(model: str) -> Advice:
    """Return advice on a model that is about to be loaded here. Blocks for a few tenths of a second.

    Raises ModelError, BackendError.
    """
    files = locate(model)
    weights = sum(estimate_from_headers(files, model).weights.values())
    if files.path is None or not weights:
        return Advice("none: the protocol's test model writes numbers")
    is_q4 = files.options == "q4"
    better = better_than(weights, is_q4, int(MAX_MEMORY_FRACTION * memory.free_bytes()), measure_memory_bandwidth())
    if not Text(files.path, renderer_of(files.name)).chats:
        return Advice("text completion only: it was not trained to answer questions", better)
    return Advice(next((text for limit, text in QUALITY_BY_SIZE if weights < limit), BEST), better)


def better_than(weights: int, four: bool, room: int, rate: float) -> Recommendation | None:
    """Return the best model with a short name that fits and is fast enough, or None if none is clearly larger.

    :param weights: the current model's parameter count.
    :param four: whether the current model is quantized to 4 bits.
    :param room: bytes of memory available.
    :param rate: memory bandwidth in bytes per second. Each token reads all weights.
    """
    current_bytes = weights * (BYTES_4BIT if four else BYTES_16BIT)  # bytes per weight at 4 or 16 bits
    for name, count in KNOWN.items():
        for variant, bytes_per_weight, size in (
            (name, BYTES_16BIT, builtin_engine_bytes({"BF16": count})),
            (name + Q4, BYTES_4BIT, builtin_engine_bytes({"BF16": count}, four_bits=True)),
        ):
            if count > 1.5 * weights and size <= room and count * bytes_per_weight <= MAX_SECONDS_PER_TOKEN * rate:
                return Recommendation(
                    variant,
                    size,
                    0 if _is_here(variant) else int(count * BYTES_16BIT),
                    count * bytes_per_weight / current_bytes,
                )
    return None


def measure_memory_bandwidth() -> float:
    """Estimate the memory read bandwidth of one core, in bytes per second."""
    data = np.ones(BANDWIDTH_PROBE_VALUES)
    times = []
    for _ in range(5):
        begin = time.perf_counter()
        data.sum()
        times.append(time.perf_counter() - begin)
    return data.nbytes / min(times)


def _is_here(name: str) -> bool:
    try:
        return locate(name).path is not None
    except ModelError:
        return False
