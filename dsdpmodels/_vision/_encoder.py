"""Open a model's image encoder, and manage its two worker processes."""

from __future__ import annotations

import sys
import threading
from pathlib import Path
from typing import Any, Literal, NamedTuple

from dsdpmodels import memory
from dsdpmodels._engine_selection import EXTRAS, WINDOWS_INSTALL_ADVICE, is_installed
from dsdpmodels._memory_check import DEFAULT
from dsdpmodels._worker_process import WorkerProcess
from dsdpmodels.base import BackendError, ModelError, UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.engines import LLAMA_CPP, TORCH
from dsdpmodels.files._settings import MALFORMED
from dsdpmodels.files.models_store import ModelFiles
from dsdpsystem._install import install_command

from ._base import DECODE_CPU_S, DECODE_MEMORY_BYTES, MAX_FILE_BYTES, Detail, EncodedImage, ImageError, ImageOutline
from ._config import Geometry, folder_geometry, hidden_size, projector_geometry
from ._files import EncoderFiles, fetch_from_hub, fetch_from_peers, find_encoder, has_tower, image_family, is_download

WORKER_BYTES = 800 << 20
"""Estimated memory of both worker processes, without the weights."""


class ImageSupport(NamedTuple):
    """Whether this machine can encode images for a model."""

    state: Literal["ready", "not_downloaded", "missing_extra", "unsupported_model"]
    advice: str = ""
    extra: str | None = None
    """The extra to install."""


def image_support(files: ModelFiles) -> ImageSupport:
    """Check the local files and packages, without loading an engine or using the network."""
    if image_family(files) is None:
        return ImageSupport("unsupported_model", "use a vision model: SmolVLM, Qwen 3.5 or later, or Gemma 3 or 4")
    found = find_encoder(files)
    if not found and not is_download(files):
        return ImageSupport("unsupported_model", _missing_file(files))
    engine = TORCH if has_tower(files) else LLAMA_CPP
    if not is_installed(engine):
        extra = EXTRAS[engine][0]
        advice = (
            WINDOWS_INSTALL_ADVICE
            if engine == LLAMA_CPP and sys.platform == "win32"
            else f"run {install_command(extra)}"
        )
        return ImageSupport("missing_extra", f"its image encoder needs {engine}; {advice}", extra)
    if not found:
        return ImageSupport("not_downloaded", "the first image downloads its encoder, if it has one")
    return ImageSupport("ready")


def _missing_file(files: ModelFiles) -> str:
    if is_download(files):
        return "its source has no matching image encoder, or does not share it right now"
    return f"it has no {'preprocessor_config.json' if has_tower(files) else 'matching mmproj file'} beside its weights"


def open_encoder(files: ModelFiles, compute: Compute = DEFAULT) -> ImageEncoder:
    """Return a model's encoder, downloading missing files from peers or else the hub. Raises ImageError.

    `files` needs only the tokenizer and the configuration.
    """
    name = files.name
    try:
        support = image_support(files)
        if support.state == "not_downloaded":
            fetch_from_peers(files)
            fetch_from_hub(files)
        elif support.state != "ready":
            raise ImageError(f"{name} cannot read images: {support.advice}", support.state)
        family = image_family(files)
        found = find_encoder(files)
        if not (family and found):
            raise UnsupportedModel(_missing_file(files))
        if (needed := found.loaded_bytes() + WORKER_BYTES) > memory.free_bytes():
            raise ImageError(f"images for {name} need {needed / 1e9:.1f} GB of free memory; close other programs")
        if found.settings:
            return ImageEncoder(found, folder_geometry(family, found.settings), files.directory, compute)
        return ImageEncoder(found, projector_geometry(family, found.weights), files.directory, compute)
    except ImageError:
        raise
    except UnsupportedModel as error:
        raise ImageError(f"{name} cannot read images: {error}", "unsupported_model") from error
    except (ModelError, OSError) as error:
        raise ImageError(f"cannot get the image encoder of {name}: {error}") from error
    except MALFORMED as error:
        raise ImageError(f"an image setting of {name} is missing or invalid: {error}", "unsupported_model") from error


class ImageEncoder:
    """Encodes images for one model. Its methods block, and may be called from any thread."""

    def __init__(self, files: EncoderFiles, geometry: Geometry, text: Path, compute: Compute) -> None:
        self.marker = geometry.family.marker
        """What the chat template writes for one image. `EncodedImage.tokens` replaces it."""
        self._text = text
        self._decoder = _LazyWorker("_decode", geometry, DECODE_CPU_S, DECODE_MEMORY_BYTES)
        self._encoder = _LazyWorker("_worker", files, geometry, text, compute)

    def encode(self, data: bytes, detail: Detail = "auto") -> EncodedImage:
        """Encode an image file. Raises ImageError.

        :param detail: "low" gives one tile or about 256 rows, and "high" the model's own default resolution.
            "auto" is "low" unless that would destroy fine detail, such as small print.
        """
        parts = self._decode(data, detail)
        try:
            return self._encoder.call(parts)
        except BackendError as error:
            raise ImageError(f"the image encoder failed: {error}") from error

    def outline(self, data: bytes) -> ImageOutline:
        """Decode an image file, and return its shape at each detail. Raises ImageError."""
        return ImageOutline(self._decode(data, None), hidden_size(self._text), self.marker)

    def _decode(self, data: bytes, detail: Detail | None) -> Any:
        if len(data) > MAX_FILE_BYTES:
            raise ImageError(f"the image file has over {MAX_FILE_BYTES // 10**6} MB; scale it down", "too_large")
        try:
            return self._decoder.call(data, detail)
        except BackendError as error:
            limits = f"{DECODE_CPU_S:g} s and {DECODE_MEMORY_BYTES >> 30} GB"
            raise ImageError(f"the image cannot be decoded within {limits}; scale it down", "too_large") from error

    def close(self) -> None:
        """End the worker processes. Running and later calls of `encode` raise ImageError."""
        self._decoder.close()
        self._encoder.close()


class _LazyWorker:
    """A worker process that starts on first use, and again after it has exited."""

    def __init__(self, module: str, *settings: object) -> None:
        self._module = module
        self._settings = settings
        self._process: WorkerProcess | None = None
        self._closed = False
        self._call_lock = threading.Lock()
        self._process_lock = threading.Lock()

    def call(self, *arguments: object) -> Any:
        """Raises ImageError if the worker cannot start or is closed, and otherwise as `WorkerProcess.call` does."""
        with self._call_lock:
            try:
                process = self._process if self._process and self._process.is_alive() else self._start()
                return process.call(*arguments)
            finally:
                self._check_open()

    def _start(self) -> WorkerProcess:
        # OpenBLAS reserves memory for each core, which would count against the decoder's limit.
        environment = {"OPENBLAS_NUM_THREADS": "1"} if self._module == "_decode" else {}
        self._stop()
        try:
            with self._process_lock:
                self._check_open()
                process = self._process = WorkerProcess(f"{__package__}.{self._module}", **environment)
            process.call(*self._settings)
        except (BackendError, OSError) as error:
            self._stop()
            raise ImageError(f"the image encoder cannot be loaded: {error}") from error
        return process

    def _check_open(self) -> None:
        if self._closed:
            raise ImageError("the image encoder was unloaded; try again")

    def _stop(self) -> None:
        with self._process_lock:
            if self._process:
                self._process.close()
            self._process = None

    def close(self) -> None:
        self._closed = True
        self._stop()
