"""What people are told of this machine's GPUs: which there are, and what to type where no engine can use one."""

from __future__ import annotations

import importlib.metadata
import os
import re
import sys
from collections.abc import Sequence

from dsdpsystem._cards import Gpu, found_gpus
from dsdpsystem._install import install_command, pip_command

from .choice import FINDS_GPU, ON_WINDOWS, gpu_engines, is_installed
from .compute import OWN_BUILD, PINNED, PINNED_BUILD, Compute
from .engines import LLAMA_CPP, OWN, TORCH
from .files.models_store import ModelFiles


def gpu_text(files: ModelFiles, compute: Compute) -> str:
    """Beside the reason for a model's engine; empty where there is no GPU, or the model has no use for one."""
    gpus = found_gpus() if files.kind in ("llama", "gguf", "hf") else ()
    names = ", ".join(map(str, gpus))
    if not gpus or compute.device == "cpu" or compute.engine == OWN:
        return names
    advice = what_to_type(gpus[0], gpu_engines(files))
    return f"{names}: idle, as no engine here can take this model there; {advice}" if advice else names


def what_to_type(gpu: Gpu, engines: Sequence[str] = (LLAMA_CPP, TORCH)) -> str:
    """So that one of these engines finds the GPU; empty: one does."""
    if any(FINDS_GPU[engine]() for engine in engines):
        return ""
    if LLAMA_CPP in engines:
        return _for_llama_cpp(gpu)
    if not is_installed(TORCH) and (sys.platform == "darwin" or (sys.platform == "linux" and gpu.cuda)):
        return f"run {install_command('torch')}"  # whose usual build has no GPU elsewhere
    more = what_to_type(gpu, [LLAMA_CPP])
    return "name its GGUF repository, as ORG/NAME-GGUF" + (f", and {more}" if more else "")


def _for_llama_cpp(gpu: Gpu) -> str:
    if sys.platform == "win32":
        return ON_WINDOWS
    if not os.environ.get(OWN_BUILD):  # which would go before the package
        if sys.platform == "darwin":
            return f"run {install_command('gguf')}"
        if index := _index_of("cu" if gpu.cuda else "vulkan"):
            return "run " + pip_command("--force-reinstall", "--no-deps", f"xllamacpp=={PINNED}", "--index-url", index)
    archive = "macos-arm64" if sys.platform == "darwin" else "ubuntu-vulkan"
    return f"unpack the archive {archive} of llama.cpp's release b{PINNED_BUILD}, and run export {OWN_BUILD}=FOLDER"


def _index_of(kind: str) -> str:
    """Where the makers of the installed `xllamacpp` keep its builds for GPUs, as it says itself. Of several for CUDA
    the oldest, which most drivers run. Empty: it is not installed.
    """
    try:
        text = importlib.metadata.distribution("xllamacpp").read_text("METADATA") or ""
    except importlib.metadata.PackageNotFoundError:
        return ""
    return min(re.findall(rf"--index-url (https://[\w./-]+/{kind}\d*)\s", text), default="")
