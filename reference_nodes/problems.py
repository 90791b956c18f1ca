"""Local faults that a node survives. Each costs only the affected role, is reported, and is retried."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path

MIN_FREE_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class Problem:
    """A fault for ``dsdp status``. It is stored under a stable code, which ``/health`` and the metrics show."""

    text: str
    advice: str = "The node retries automatically."


def disk_is_full(directory: Path) -> bool:
    """Return whether the file system of ``directory`` is known to have almost no free space."""
    try:
        usage = shutil.disk_usage(directory)
    except OSError:
        return False
    return usage.free < MIN_FREE_BYTES < usage.total  # Some network file systems report only zeros.
