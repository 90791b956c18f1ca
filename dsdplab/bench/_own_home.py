"""Models that a benchmark makes on the spot leave nothing in the user's data directory."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

VARIABLE = "DSDP_HOME"


@contextmanager
def own_home(folder: Path) -> Iterator[None]:
    """Within the block this process, and those that it starts, keep packed weights and the like in `folder`."""
    before = os.environ.get(VARIABLE)
    os.environ[VARIABLE] = str(folder)
    try:
        yield
    finally:
        os.environ.pop(VARIABLE)
        if before is not None:
            os.environ[VARIABLE] = before
