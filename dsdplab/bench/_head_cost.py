"""``dsdp bench head --cost``: the time of a draft from Gemma 4's assistant, relative to a pass of its target."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from dsdplab.bench._published import Header
from dsdplab.bench._random_families import QUANT_TYPE, write_slice
from dsdplab.bench._temporary_home import temporary_home
from dsdplab.bench.spread import spread, spread_text
from dsdplab.profile.measure import machine
from dsdpmodels.base import Guesses, ModelError, TargetBackend, TreeRequest
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import locate
from dsdpmodels.loading import load_target
from reference_nodes.display.progress import say

TARGET = Header.published("gemma-4-e4b")
ASSISTANT = Header.published("gemma-4-e4b-assistant", "heads.jsonl")
PROMPT_TOKENS = 512
"""Enough to fill the sliding window."""


def bench_head_cost(threads: int, tokens: int, head_type: str) -> dict[str, Any]:
    """Return the ``--json`` report. `head_type` is a ggml type. Raises ModelError, BackendError."""
    with (
        tempfile.TemporaryDirectory(prefix="dsdp-head-", ignore_cleanup_errors=True) as folder,
        temporary_home(Path(folder)),
    ):
        say("writing a model with random weights")
        model = write_slice(Path(folder, "random-gemma.gguf"), TARGET)
        head = write_slice(Path(folder, "random-assistant.gguf"), ASSISTANT, head_type)
        compute = Compute("own", "cpu", threads, cache_tokens=4096, max_context=2048)
        passes, drafts = _measure(load_target(locate(str(model)), compute=compute, say=say, head=head), tokens)
    return {
        "machine": machine(threads),
        "head_type": head_type,
        "pass_ms": spread(passes),
        "draft_ms": spread(drafts),
        "percent_of_pass": spread([100 * draft / full for draft, full in zip(drafts, passes)], 2),
    }


def _measure(target: TargetBackend, tokens: int) -> tuple[Sequence[float], Sequence[float]]:
    """Return the milliseconds of one-token passes and of drafts. They alternate, so the CPU's caches are cold."""
    text = np.random.default_rng(0).integers(0, target.vocab_size, PROMPT_TOKENS).tolist()
    passes = []
    drafts = []
    for _ in range(1 + tokens):  # The first round is the prefill and the warm-up.
        start = time.perf_counter()
        text.append(int(target.score([TreeRequest(0, text)])[0].row(0).argmax()))
        middle = time.perf_counter()
        if not isinstance(target, Guesses) or not target.guess(0, text, 1, lambda row, _: int(row.argmax())):
            raise ModelError("the model was loaded without its draft head; see the note above")
        drafts.append(1000 * (time.perf_counter() - middle))
        passes.append(1000 * (middle - start))
    return passes[1:], drafts[1:]


def head_cost_text(found: dict[str, Any]) -> str:
    """Format the report as text."""
    return (
        f"{found['machine']['cpu']}; Gemma 4 E4B with random weights, in the built-in engine\n\n"
        f"target pass, {QUANT_TYPE}: {spread_text(found['pass_ms'], ' ms')}\n"
        f"assistant's draft, {found['head_type']}: {spread_text(found['draft_ms'], ' ms')}\n"
        f"share of a pass: {spread_text(found['percent_of_pass'], '%')}"
    )
