"""Tell local commands which embedding models are loaded. HELLO omits them, and a file lock cannot outlive its node."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from hashlib import sha256
from pathlib import Path

from dsdpmodels.disk import home
from dsdpsystem._files import try_lock


@contextmanager
def mark_in_use(name: str) -> Iterator[None]:
    """Mark the model with this served name as loaded. Does nothing if the data directory is read-only."""
    path = _lock_path(name)
    with ExitStack() as stack:
        with suppress(OSError):
            path.parent.mkdir(parents=True, exist_ok=True)
            try_lock(stack.enter_context(path.open("a+b")).fileno(), shared=True)
        yield


def is_in_use(name: str) -> bool:
    """Return whether a node on this machine has an embedding model with this served name loaded."""
    with suppress(OSError), _lock_path(name).open("r+b") as file:
        return not try_lock(file.fileno(), shared=False)
    return False


def _lock_path(name: str) -> Path:
    return home() / "models" / ".locks" / sha256(os.fsencode(name)).hexdigest()[:16]
