"""Which model a cluster is to serve, and how a second ``dsdp up --model`` tells the node that runs."""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path

from reference_nodes.paths import replace_file

REQUEST = "up.model"
"""File beside an identity that names a model, as ``--model`` does. The node removes it when it has read it."""


@dataclass(frozen=True, slots=True, order=True)
class Wish:
    """Of two wishes the later one holds, so all machines come to the same without a vote."""

    stamp: int
    """seconds since 1970, and in any case later than the wish before; 0: a guess of this machine, which nobody takes
    over"""
    model: str
    """by the name under which it is served"""


def later(before: Wish | None, model: str) -> Wish:
    """A wish that takes the place of ``before``."""
    return Wish(max(int(time.time()), 1 if before is None else before.stamp + 1), model)


def hand_over(directory: Path, model: str) -> None:
    """Leave a request for the node of this identity. Raises OSError."""
    replace_file(directory / REQUEST, model.encode("utf-8", "surrogateescape"), 0o600)


def handed(directory: Path) -> str | None:
    """Take the request that lies there."""
    try:
        model = (directory / REQUEST).read_bytes()
        (directory / REQUEST).unlink()
    except OSError:
        return None
    return model.decode("utf-8", "surrogateescape")
