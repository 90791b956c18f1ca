"""Startup probe for llama.cpp: tests batch invariance at every batch size, and rollback of the recurrent state.

A model is batch-invariant if a row's logits are bit-identical whatever else is in the batch. After a rejected draft,
the recurrent state is restored from our own checkpoint, or from llama.cpp's per-token snapshots of the last batch.

The probe takes a minute for a large model, so its result is cached. The first forward pass still runs at every start,
and a digest of its logits is part of the cache key.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files.scratch import Say, silent

from ._footprint import MAX_SAVED_STATES
from ._probe_cache import cached
from .model import Model, Row

PREFIX_TOKENS = 16
"""Positions before the rows that are compared."""
MIN_COMPARED_ROWS = 12
"""Minimum rows to compare per batch size, because a different kernel can produce identical bits for some rows."""
REPEAT_STRIDE = 3
"""Every n-th row repeats the same token, so that mixture-of-experts models compute groups of unequal sizes."""
MIN_CACHED_MODEL_BYTES = 1 << 28
"""Minimum bytes of weights for the result to be cached."""
PROGRESS_STEP = 20
"""Percent of the rows between progress messages."""
ROLLBACK_ROWS = 16
"""Batch size for testing only the rollback, which compares up to `MIN_COMPARED_ROWS` positions."""
TOLERANCE = 0.1
"""Tolerance in standard deviations of the logits. Other kernels differ by less on average, a wrong state by more."""


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The result of the probe."""

    floor: int | None
    """The smallest batch size from which all logits are identical. None: even the largest is not batch-invariant."""
    snapshots: bool
    """Whether the model has snapshots that correctly restore its recurrent state."""
    answers: str
    """Hex digest of the first forward pass's logits. Machines with different digests compute different functions."""


def probe(model: Model, threads: int, most: int, name: str = "", say: Say = silent) -> ProbeResult:
    """Probe batches of up to `most` rows, comparing one thread with `threads`.

    `name` is the cache key, and must cover everything else that the logits depend on; "" disables caching. Computes
    about 600 rows in 65 forward passes. Raises UnsupportedModel if the recurrent state cannot be restored.
    """
    tester = _ChainProbe(model, most) if model.recurrent else _TreeProbe(model, most)
    digest = hashlib.sha256(tester.first.tobytes()).hexdigest()[:16]
    tester.context.set_threads(threads)

    def run(report: Say) -> ProbeResult:
        floor = _min_invariant_batch(tester, most, report)
        return ProbeResult(floor, isinstance(tester, _ChainProbe) and tester.can_roll_back(floor), digest)

    if not name or not is_large(model):
        return run(silent)
    return cached(f"{name} {threads} {most} {digest}", ProbeResult, lambda: run(say))


def is_large(model: Model) -> bool:
    """Return whether the model's probe is slow enough to be cached and to report its progress."""
    return model.size >= MIN_CACHED_MODEL_BYTES


def probe_rollback(model: Model, threads: int) -> ProbeResult:
    """Test only the rollback of the recurrent state, if there is one. Raises UnsupportedModel if it fails."""
    snapshots = model.recurrent and _ChainProbe(model, ROLLBACK_ROWS, threads).can_roll_back(None)
    return ProbeResult(None, snapshots, "")


def _min_invariant_batch(tester: _TreeProbe | _ChainProbe, max_rows: int, say: Say) -> int | None:
    """Test batch sizes from `max_rows` down until the logits differ. Return the last size that passed, if any."""
    rows = {size: size * -(-MIN_COMPARED_ROWS // size) for size in range(max_rows, 0, -1)}
    total = sum(rows.values())
    done = 0
    reported = -PROGRESS_STEP
    min_batch = None
    for size, count in rows.items():
        percent = 100 * done // total
        if percent >= reported + PROGRESS_STEP:
            reported += PROGRESS_STEP
            say(f"testing llama.cpp for batch invariance (first start only): {reported} %")
        if not tester.agrees(size):
            break
        min_batch = size
        done += count
    return min_batch


def _prefix(model: Model) -> list[Row]:
    tokens = np.random.default_rng(0).integers(0, model.vocab_size, PREFIX_TOKENS).tolist()
    return [Row(token, position, (0,), False) for position, token in enumerate(tokens)]


class _TreeProbe:
    """Probe batches in which half of the rows form a chain, and each other row directly follows the prefix."""

    def __init__(self, model: Model, most: int) -> None:
        self.context, self._rng = model.open(512, 1, most), np.random.default_rng(1)
        self.context.decode(_prefix(model))
        self._tokens = self._rng.choice(model.vocab_size, most, replace=model.vocab_size < most).tolist()
        self.first = self._forward(self._tokens, [])
        self._known: dict[tuple[int, ...], bytes] = {(t,): row.tobytes() for t, row in zip(self._tokens, self.first)}

    def _forward(self, leaves: Sequence[int], chain: Sequence[int]) -> np.ndarray:
        """Return the logits of `leaves`, tokens that each follow the prefix, then of `chain`, and undo the pass."""
        rows = [Row(token, PREFIX_TOKENS, (leaf,), True) for leaf, token in enumerate(leaves, 1)]
        rows += [Row(token, position, (0,), True) for position, token in enumerate(chain, PREFIX_TOKENS)]
        for leaf in range(1, len(leaves) + 1):
            self.context.share(0, leaf, PREFIX_TOKENS)
        self.context.decode(rows)
        for leaf in range(len(leaves) + 1):
            self.context.cut(leaf, 0 if leaf else PREFIX_TOKENS)
        return np.stack([self.context.logits(row) for row in range(len(rows))])

    def agrees(self, size: int) -> bool:
        chain = self._tokens[: size // 2]
        for _ in range(0, MIN_COMPARED_ROWS, size):
            tokens = self._rng.choice(self._tokens, size - len(chain), replace=False)
            tokens[::REPEAT_STRIDE] = tokens[-1]
            leaves = self._rng.permutation(tokens).tolist()
            paths = [*((token,) for token in leaves), *(tuple(chain[: end + 1]) for end in range(len(chain)))]
            for path, row in zip(paths, self._forward(leaves, chain)):
                if self._known.setdefault(path, row.tobytes()) != row.tobytes():
                    return False
        return True


class _ChainProbe:
    """Probe batches for recurrent models: one sequence after a checkpoint, split into batches of each size."""

    def __init__(self, model: Model, most: int, threads: int = 1) -> None:
        self.context = model.open(512, threads, most, snapshots=MAX_SAVED_STATES[0])
        self.context.decode(_prefix(model))
        self._checkpoint = self.context.mark()
        self._text = np.random.default_rng(1).integers(0, model.vocab_size, most).tolist()
        self.first = self._forward(0, most)

    def _forward(self, start: int, size: int) -> np.ndarray:
        if start == 0:
            self.context.restore(self._checkpoint)
        self.context.cut(0, PREFIX_TOKENS + start)
        self.context.decode([Row(self._text[at], PREFIX_TOKENS + at, (0,), True) for at in range(start, start + size)])
        return np.stack([self.context.logits(row) for row in range(size)])

    def _matches(self, start: int, size: int, exactly: bool = True) -> bool:
        found, known = self._forward(start, size), self.first[start : start + size]
        return found.tobytes() == known.tobytes() if exactly else np.abs(found - known).mean() < TOLERANCE * known.std()

    def agrees(self, size: int) -> bool:
        return all(self._matches(start, size) for start in range(0, MIN_COMPARED_ROWS, size))

    def can_roll_back(self, min_batch: int | None) -> bool:
        """Return whether snapshots roll back correctly. Raises UnsupportedModel if checkpoints do not."""
        if min_batch is None and not self._matches(0, MIN_COMPARED_ROWS, exactly=False):
            raise UnsupportedModel(
                f"{self.context.model.description}: this llama.cpp cannot restore the model's recurrent state, which "
                "is needed after a rejected draft. A newer build may work: set DSDP_LIBLLAMA to its library"
            )
        size = self.context.snapshots + 1
        for kept in (1, size - 1) if size > 1 else ():
            self._forward(0, size)
            if not self._matches(kept, size, exactly=min_batch is not None and min_batch <= size):
                return False
        return size > 1
