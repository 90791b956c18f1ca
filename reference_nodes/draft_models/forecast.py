"""How long a target's forward would take on this machine, before any of its weights are fetched.

Time goes with the weights that a token reads. So a few layers of random weights, as wide as the target's, are computed
by the engine and on the device that would compute the target, and the rest of it is reckoned from them.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from dsdpmodels._dummy import dummy_for, write_dummy
from dsdpmodels.base import ModelError, TargetBackend, TreeRequest
from dsdpmodels.choice import LLAMA_CPP, OWN, PROCESSOR, TORCH, Choice, choose
from dsdpmodels.compute import Compute
from dsdpmodels.engines import LoadRequest, engine_for
from dsdpmodels.files.converted import mark_of
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.loading import load_target
from reference_nodes.draft_models.gains import MOST_DRAFTS
from reference_nodes.draft_models.here import judged
from reference_nodes.draft_models.sizes import FOUR_BITS, HALF, Size

ROWS = (2, 4, MOST_DRAFTS)
"""Further rows whose price is measured; that of others lies between."""
LOOKS = 5


@dataclass(frozen=True, slots=True)
class Forward:
    """Of one target on this machine."""

    seconds: float
    """with one row"""
    rows: tuple[float, ...]
    """with none, one and more further rows, in forwards of one (see :func:`reference_nodes.draft_models.speedup`)"""


def forecast(target: ModelFiles, size: Size | None, compute: Compute) -> Forward:
    """Blocks for some seconds.

    :param target: with its configuration; its weights need not be here.
    :param size: of it.

    Raises ModelError and BackendError where it could not be computed here.
    """
    if target.path is None:  # the test model has no weights to wait for
        return _measured(load_target(target, compute=compute))
    choice = choice_for(target, size, compute)
    if size is None or not size.layers:
        raise ModelError(f"{target.name}: its configuration does not say how large it is")
    on_gpu = choice.on_gpu or float(compute.device not in PROCESSOR)  # a named device is tried, or says why not
    engine = OWN if choice.engine == LLAMA_CPP and not on_gpu else choice.engine  # which needs no probe
    four = size.bits < (FOUR_BITS + HALF) / 2 and engine != TORCH
    seconds = np.zeros(MOST_DRAFTS + 1)
    with tempfile.TemporaryDirectory(prefix="dsdp-", ignore_cleanup_errors=True) as folder:
        each = max(size.active - size.head, size.layers) // size.layers
        computed = write_dummy(Path(folder), size.hidden, each, size.layers) * (FOUR_BITS if four else HALF) / 8
        files = dummy_for(engine, Path(folder), four)
        for device, share in ((compute.device, on_gpu), ("cpu", 1 - on_gpu)):
            if share:
                found = _measured(_loaded(files, replace(compute, engine=engine, device=device)))
                seconds += share * found.seconds * np.array(found.rows)
    read = replace(size, bits=min(size.bits, HALF)).read if on_gpu else size.read
    return Forward(float(seconds[0]) * read / computed, tuple((seconds / seconds[0]).tolist()))


def choice_for(target: ModelFiles, size: Size | None, compute: Compute) -> Choice:
    """What would compute a target here; arguments as of :func:`forecast`. Raises what :func:`choose` raises."""
    if target.path is not None and mark_of(target.path).get("text_of"):  # of a GGUF file on the hub
        target = replace(judged(target), gguf=target.path / "missing.gguf")
    if size is None:
        return choose(judged(target), compute)
    kind, bits = min((("Q4_0", FOUR_BITS), ("Q8_0", 8.5), ("BF16", HALF)), key=lambda each: abs(each[1] - size.bits))
    return choose(judged(target), compute, {kind: round(size.parameters * min(size.bits, HALF) / bits)})


def _loaded(files: ModelFiles, compute: Compute) -> TargetBackend:
    """On this very device: the choice was made for the target, not for what stands in for it."""
    return engine_for(files, compute.engine).load_target(LoadRequest(files, compute, 4096, 256))


def _measured(backend: TargetBackend) -> Forward:
    one = _seconds(backend, 0)
    some = {0: 1.0} | {count: max(_seconds(backend, count) / one, 1.0) for count in ROWS}
    return Forward(one, curve(some))


def curve(some: Mapping[int, float]) -> tuple[float, ...]:
    """Forwards with 0 to :data:`MOST_DRAFTS` further rows from a few of them; more rows never cost less."""
    known = sorted(some)
    values = np.interp(range(MOST_DRAFTS + 1), known, [some[count] for count in known])
    return tuple(float(value) for value in np.maximum.accumulate(values))


def _seconds(backend: TargetBackend, drafts: int) -> float:
    """Of a forward with ``drafts`` rows beside its first, in a session that is new each time."""
    times = []
    for look in range(1 + LOOKS):
        begin = time.perf_counter()
        (rows,) = backend.score([TreeRequest((drafts, look), (0,), (0,) * drafts, range(drafts))])
        rows.row(drafts)
        times.append(time.perf_counter() - begin)
        backend.release((drafts, look))  # else llama.cpp would make a cache for each, and that would be timed
    return statistics.median(times[1:])
