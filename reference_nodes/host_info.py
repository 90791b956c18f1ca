"""This machine's hardware and memory use, as the section ``host`` of the status document shows them."""

from __future__ import annotations

import threading
from contextlib import suppress
from functools import cache
from math import inf
from time import monotonic
from typing import Any

from dsdpsystem import _gpus, _memory, _processors

GPU_REFRESH_S = 5.0


def host_document() -> dict[str, Any]:
    """Return the processor, the GPUs and the memory in bytes. Never blocks: ``gpus`` is None until it is known."""
    return {**_processor(), "gpus": _GPUS.latest(), "memory": _memory.usage()}


@cache
def _processor() -> dict[str, Any]:
    return {"processor": _processors.cpu_name(), "threads": len(_processors.usable())}


class _GpuMonitor:
    """Queries the GPUs in a thread, because nvidia-smi may take seconds."""

    def __init__(self) -> None:
        self._gpus: list[dict[str, Any]] | None = None
        self._due = -inf

    def latest(self) -> list[dict[str, Any]] | None:
        """Return the last result, and start a new query if it is old."""
        if monotonic() >= self._due:
            self._due = inf
            with suppress(RuntimeError):  # No thread can be started.
                threading.Thread(target=self._query, name="query-gpus", daemon=True).start()
        return self._gpus

    def _query(self) -> None:
        gpus = zip(_gpus.found_gpus(), _gpus.used_memory(), strict=False)
        self._gpus = [{"name": gpu.name, "memory": gpu.memory, "used": used} for gpu, used in gpus]
        if self._gpus:
            self._due = monotonic() + GPU_REFRESH_S


_GPUS = _GpuMonitor()
