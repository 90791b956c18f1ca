"""``dsdp bench models``: run model families on each engine that supports them, against transformers in float32."""

from __future__ import annotations

import gc
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np

from dsdplab.bench.hf_gguf import write_gguf_of
from dsdplab.bench.path_identity import decode, identical_positions
from dsdplab.bench.random_models import FAMILIES, random_model, write_folder
from dsdplab.profile.measure import machine
from dsdpmodels._engine_selection import LLAMA_CPP, OWN, TORCH
from dsdpmodels.base import BackendError, TargetBackend, TreeRequest, UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.cores import usual_threads
from dsdpmodels.files.models_store import ModelError, ModelFiles, locate
from dsdpmodels.loading import load_target
from reference_nodes.display.progress import Progress
from reference_nodes.text.models.fetching import ensure_model

TRAINED_MODEL = "smollm2"
"""The only model here with trained weights. The others are small random models, one per family."""
NAMES = (TRAINED_MODEL, *FAMILIES)
SESSIONS = 4
PROMPT_TOKENS = 40
CACHE_LIMITS: dict[str, Any] = {"cache_tokens": 4096, "max_context": 1024}

LEGEND = (
    "First number: how often the top token matches transformers in float32. Second: at how many positions the logits "
    "with drafts, trees and four concurrent sessions are bit-identical to decoding alone. -: unsupported."
)


@dataclass(frozen=True, slots=True)
class ModelResult:
    """The result for one model on one engine. Counts are positions, summed over all sessions."""

    model: str
    engine: str
    refused: str = ""
    """Why the engine does not support the model. If set, there are no counts."""
    positions: int = 0
    as_transformers: int = 0
    """Positions where the top token matches transformers in float32."""
    identical: int = 0
    """Positions where the logits are bit-identical despite drafts, trees and other sessions."""
    promised: bool = False
    """Whether the engine claims batch invariance, in which case all positions must be identical."""
    profile: str = ""


def bench_models(names: Sequence[str], tokens: int, compute: Compute) -> dict[str, Any]:
    """Run the benchmark and return the ``--json`` report.

    :param names: a subset of `NAMES`.
    :param tokens: length of each of the `SESSIONS` streams.
    :param compute: the device for all engines. If it names an engine, only that one is run.
    """
    engines = (OWN, LLAMA_CPP, TORCH) if compute.engine == "auto" else (compute.engine,)
    found: list[ModelResult] = []
    progress = Progress()
    for number, name in enumerate(names):
        with tempfile.TemporaryDirectory(prefix="dsdp-models-") as scratch:
            folder, gguf = _files(name, Path(scratch))
            streams = _reference_streams(folder, tokens)
            for engine in engines:
                progress(f"{name}, {engine}", number, len(names))
                settings = Compute(engine, compute.device, compute.threads, **CACHE_LIMITS)
                files = gguf if engine == LLAMA_CPP else folder
                found.append(_evaluate(name, files, settings, streams, tokens))
                gc.collect()
    progress("done", len(names), len(names))
    progress.finish()
    return {
        "machine": machine(compute.threads or usual_threads()),
        "tokens": tokens,
        "sessions": SESSIONS,
        "device": compute.device,
        "models": [asdict(item) for item in found],
    }


def _files(name: str, scratch: Path) -> tuple[ModelFiles, ModelFiles | str]:
    """Return the model as a directory, and as a GGUF file with the same weights (or the reason why there is none)."""
    if name == TRAINED_MODEL:
        files = ensure_model(TRAINED_MODEL)
        return files, files
    model, folder = random_model(name), scratch / name
    write_folder(model, folder)
    try:
        write_gguf_of(model, scratch / f"{name}.gguf")
    except UnsupportedModel as error:
        return locate(str(folder)), str(error)
    return locate(str(folder)), ModelFiles("gguf", name, folder, gguf=scratch / f"{name}.gguf")


def _reference_streams(files: ModelFiles, tokens: int) -> list[list[int]]:
    """Return random prompts followed by their greedy continuations from transformers in float32."""
    import torch
    from transformers import AutoModelForCausalLM

    from dsdpmodels.files.tokens import vocabulary_of
    from dsdpmodels.pytorch import quietly

    assert files.path is not None
    with quietly():
        model = AutoModelForCausalLM.from_pretrained(files.path, dtype=torch.float32).eval()
    prompts = np.random.default_rng(1).integers(0, vocabulary_of(files)[0], (SESSIONS, PROMPT_TOKENS)).tolist()
    length = {"max_new_tokens": tokens, "min_new_tokens": tokens}
    return [model.generate(torch.tensor([prompt]), do_sample=False, **length)[0].tolist() for prompt in prompts]


def _evaluate(
    name: str, files: ModelFiles | str, compute: Compute, streams: list[list[int]], tokens: int
) -> ModelResult:
    if isinstance(files, str):
        return ModelResult(name, compute.engine, files)
    try:
        target = load_target(files, compute=compute)
    except (BackendError, ModelError) as error:
        return ModelResult(name, compute.engine, str(error))
    agreed = sum(_count_top_matches(target, stream, tokens) for stream in streams)
    alone = [decode(target, stream[:PROMPT_TOKENS], tokens) for stream in streams]
    same = identical_positions(target, alone)
    profile = target.profile
    return ModelResult(name, compute.engine, "", SESSIONS * tokens, agreed, same, profile.identical, profile.text)


def _count_top_matches(target: TargetBackend, stream: list[int], tokens: int) -> int:
    """Count how many of the last `tokens` tokens are also the target's top choice, given the preceding ones."""
    start = len(stream) - tokens
    (rows,) = target.score([TreeRequest("same", stream[:start], stream[start:-1], range(tokens - 1))])
    found = sum(int(rows.row(node).argmax()) == stream[start + node] for node in range(tokens))
    target.release("same")
    return found


def models_text(found: dict[str, Any]) -> str:
    """Format the accuracy table, with a row per model and a column per engine."""
    cells = {(item["model"], item["engine"]): _cell(item) for item in found["models"]}
    engines = list(dict.fromkeys(engine for _, engine in cells))
    lines = [f"| model | {' | '.join(engines)} |", f"|---|{'---|' * len(engines)}"]
    for model in dict.fromkeys(model for model, _ in cells):
        lines.append(f"| {model} | {' | '.join(cells.get((model, engine), '') for engine in engines)} |")
    return "\n".join([*lines, "", LEGEND])


def _cell(item: dict[str, Any]) -> str:
    if item["refused"]:
        return "-"
    tokens, bits = (f"{100 * item[key] / item['positions']:.3g} %" for key in ("as_transformers", "identical"))
    return f"{tokens}, {bits}" + ("" if item["promised"] else " (not promised)")
