"""Which engine computes a model: the fastest that can, unless the user names one."""

from __future__ import annotations

import os
from dataclasses import dataclass
from importlib.util import find_spec

from .base import UnsupportedModel
from .compute import OWN_BUILD, Compute
from .engines import LLAMA_CPP, OWN, TORCH, Engine, engine_for
from .files.dense import FAMILIES
from .files.models_store import ModelError, ModelFiles
from .gpus import llama_cpp_finds_gpu, torch_finds_gpu

EXTRAS = {LLAMA_CPP: ("gguf", ("xllamacpp",)), TORCH: ("torch", ("torch", "transformers"))}
"""What brings an engine: the extra of this package, and what is imported."""
PROCESSOR = ("auto", "cpu")
LLAMA = FAMILIES["llama"].architecture
"""Goes to a GPU only where the user names one."""
FINDS_GPU = {LLAMA_CPP: llama_cpp_finds_gpu, TORCH: torch_finds_gpu}
_UNREAD = {
    (LLAMA_CPP, "hf"): "llama.cpp reads .gguf files; name one, or choose --engine torch",
    (TORCH, "gguf"): "torch reads Hugging Face directories; choose --engine llama.cpp",
}


@dataclass(frozen=True, slots=True)
class Choice:
    """An engine, and the reason, as a sentence that begins with "the model" or "you"."""

    engine: str
    why: str


def choose(files: ModelFiles, compute: Compute) -> Choice:
    """The engine for a model, on the device that `compute` names.

    Raises UnsupportedModel where the engine asked for can't compute it, ModelError where it is not installed.
    """
    if files.kind not in ("llama", "gguf", "hf"):
        return Choice(OWN, "the model is of a kind that only this package has")
    choice = _by_need(files, compute) if compute.engine == "auto" else _as_told(files, compute)
    if not is_installed(choice.engine):
        raise ModelError(
            f"{files.name} needs the engine {choice.engine}, since {choice.why}; it is not installed: "
            f"run pip install 'dsdp[{EXTRAS[choice.engine][0]}]'"
        )
    return choice


def is_installed(engine: str) -> bool:
    """Whether the packages that an engine needs are there; none is imported."""
    if engine == LLAMA_CPP and os.environ.get(OWN_BUILD):
        return True
    return engine not in EXTRAS or all(find_spec(package) for package in EXTRAS[engine][1])


def served_by(files: ModelFiles, compute: Compute) -> Engine:
    """The engine of :func:`choose`, once it has said that it serves the model. No weights are read.

    Raises what that raises, and UnsupportedModel with the engine's refusal.
    """
    engine = engine_for(files, choose(files, compute).engine)
    if why := engine.refusal(files):
        raise UnsupportedModel(f"{files.name}: {why}")
    return engine


def _by_need(files: ModelFiles, compute: Compute) -> Choice:
    if files.options:
        if files.refusal:
            raise UnsupportedModel(f"{files.name}: leave out :q4, which only the own engine makes: {files.refusal}")
        _refuse_device(files, compute)
        return Choice(OWN, "you chose its four-bit form, which the own engine makes")
    other = TORCH if files.gguf is None else LLAMA_CPP
    if files.kind == "llama" and compute.device in PROCESSOR:
        if compute.device == "auto" and files.architecture not in ("", LLAMA) and FINDS_GPU[other]():
            return Choice(other, "the model can go to this machine's GPU, which the own engine does not use")
        return Choice(OWN, "the model is of the Llama type, which the own engine verifies fastest on a processor")
    reason = f"the own engine can't: {files.refusal}" if files.refusal else f"you chose the device {compute.device}"
    return Choice(other, reason)


def _as_told(files: ModelFiles, compute: Compute) -> Choice:
    """The engine that the user names, if it can."""
    if compute.engine == OWN:
        if files.refusal:
            raise UnsupportedModel(f"{files.name}: the own engine can't compute it: {files.refusal}")
        _refuse_device(files, compute)
    elif files.options:
        raise UnsupportedModel(f"{files.name}: only the own engine makes a model's four-bit form; leave out --engine")
    elif why := _UNREAD.get((compute.engine, files.kind)):
        raise UnsupportedModel(f"{files.name}: {why}")
    return Choice(compute.engine, "you chose it")


def _refuse_device(files: ModelFiles, compute: Compute) -> None:
    if compute.device not in PROCESSOR:
        raise UnsupportedModel(f"{files.name}: the own engine computes on the CPU only, not on {compute.device}")
