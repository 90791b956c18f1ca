"""Find out where a model can be cut, by running :mod:`.graph` in a worker process."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any

from dsdpmodels._worker_process import WorkerProcess
from dsdpmodels.base import BackendError, UnsupportedModel
from dsdpmodels.llamacpp._probe_cache import cached
from dsdpmodels.llamacpp.library import library_version
from dsdproto.roles.stage import format_layers

from .tap import Ports
from .view import ViewSource

CHECK_VERSION = 2
"""Part of the key of cached results. Raise it when views or their check change."""


@dataclass(frozen=True, slots=True)
class Cuts:
    """Where a model can be divided."""

    starts: list[int]
    """the layers, other than 0, with which a range may begin"""
    min_layers: int
    """the fewest layers in a range between two cuts"""
    why_not: str = ""
    """why there are no cuts"""


class ViewChecker:
    """Checks views of one model. Its worker is started again after llama.cpp has aborted."""

    def __init__(self, source: ViewSource) -> None:
        self._source = source
        self._worker: WorkerProcess | None = None

    def ports(self, layers: range) -> Ports:
        """Return where rows enter and leave these layers. Raises UnsupportedModel if they cannot run alone."""
        try:
            return self._call(layers)
        except UnsupportedModel as error:
            raise UnsupportedModel(f"{format_layers(layers.start, layers.stop)} cannot run alone: {error}") from None

    def cuts(self) -> Cuts:
        """Try to cut the model in two at each layer."""
        total, starts, reasons = self._source.layers, [], {}
        try:
            min_layers = self._call(None)
        except UnsupportedModel as error:
            return Cuts([], 1, str(error))
        for cut in range(1, total):
            try:
                self.ports(range(cut))
                self.ports(range(cut, total))
                starts.append(cut)
            except UnsupportedModel as error:
                reasons[cut] = str(error)
        return Cuts(starts, min_layers, "" if starts else reasons.get(total // 2, "it has only one layer"))

    def close(self) -> None:
        if self._worker is not None:
            self._worker.close()
            self._worker = None

    def _call(self, layers: range | None) -> Any:
        if find_spec("llvmlite") is None:
            raise UnsupportedModel("llvmlite is not installed")
        try:
            if self._worker is None:
                self._worker = WorkerProcess(f"{__package__}.graph", GGML_NO_BACKTRACE="1")
                try:
                    self._worker.call(self._source.path)
                except UnsupportedModel:
                    self.close()
                    raise
            return self._worker.call(layers)
        except UnsupportedModel:
            raise
        except BackendError as error:
            self.close()
            raise UnsupportedModel(f"llama.cpp cannot build its graph: {error}") from error


@contextmanager
def view_checker(source: ViewSource) -> Iterator[ViewChecker]:
    """Yield a checker, and end its worker afterwards."""
    checker = ViewChecker(source)
    try:
        yield checker
    finally:
        checker.close()


def check_range(source: ViewSource, layers: range) -> Ports:
    """Return where rows enter and leave these layers. Raises UnsupportedModel with the ranges that would work."""
    try:
        with view_checker(source) as checker:
            return checker.ports(layers)
    except UnsupportedModel as error:
        starts = ", ".join(map(str, find_cuts(source).starts))
        advice = f"A range can begin at layer 0, {starts}" if starts else "It cannot be pooled"
        raise UnsupportedModel(f"{source.path.name}: {error}. {advice}") from None


def find_cuts(source: ViewSource) -> Cuts:
    """Return where a model can be cut. That takes a few seconds, so the result is stored."""

    def search() -> Cuts:
        with view_checker(source) as checker:
            return checker.cuts()

    header = source.view(range(source.layers)).header
    has_llvmlite = find_spec("llvmlite") is not None
    key = f"cuts {CHECK_VERSION} {library_version()} {has_llvmlite} {hashlib.sha256(header).hexdigest()}"
    return cached(key, Cuts, search)
