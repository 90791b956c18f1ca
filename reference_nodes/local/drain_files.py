"""The files through which ``dsdp drain`` gives a node its deadline, and learns what the drain lost."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import NamedTuple

from reference_nodes.local.pid_file import REQUEST, ask_to_drain
from reference_nodes.paths import replace_file

REPORT = "node.drained"


class DrainReport(NamedTuple):
    """The unfinished work of a draining node. Once the node has exited, however it did, that work is lost."""

    requests: int = 0
    """of its own clients"""
    sessions: int = 0
    """that it leads or computes for other nodes"""

    def __str__(self) -> str:
        return f"the node stopped before {self.requests} request(s) and {self.sessions} session(s) of other nodes ended"


def stranded_text(models: Sequence[str]) -> str:
    return f"no other machine can serve {' or '.join(models)} until this one is back"


def write_request(directory: Path, timeout_s: float) -> None:
    """Ask the node to drain, for at most ``timeout_s``. Raises OSError."""
    if timeout_s == inf:
        ask_to_drain(directory)
    else:
        replace_file(directory / REQUEST, str(timeout_s).encode(), 0o644)  # The node may run as another user.


def requested_timeout(directory: Path) -> float:
    """Return the seconds that the pending request allows."""
    with suppress(OSError, ValueError):
        if (timeout_s := float((directory / REQUEST).read_bytes())) >= 0:
            return timeout_s
    return inf


def write_report(directory: Path, report: DrainReport, *stranded: str) -> None:
    """Replace the report. If that fails, remove it, because an old one would be wrong.

    :param stranded: the models that no other machine can serve.
    """
    try:
        replace_file(directory / REPORT, json.dumps({os.getpid(): report, "stranded": stranded}).encode(), 0o644)
    except OSError:
        with suppress(OSError):
            (directory / REPORT).unlink()


def read_report(directory: Path, process: int) -> DrainReport | None:
    """Return the latest report of a process, or None."""
    try:
        return DrainReport(*map(int, json.loads((directory / REPORT).read_bytes())[str(process)]))
    except (OSError, ValueError, KeyError, TypeError, OverflowError):
        return None


def read_stranded(directory: Path) -> list[str]:
    """Return the models that the latest report names."""
    try:
        return list(map(str, json.loads((directory / REPORT).read_bytes())["stranded"]))
    except (OSError, ValueError, KeyError, TypeError):
        return []
