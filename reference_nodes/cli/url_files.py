"""Secret URLs that a running node stores in its identity directory, for the commands on its machine."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from reference_nodes.local.pid_file import process_of
from reference_nodes.paths import replace_file

log = logging.getLogger("dsdp.serve")

ADMIN_URL_FILE = "node.admin"


def store_url(path: Path, url: str) -> None:
    """Store a URL of this process, readable only by its user. Raises OSError."""
    replace_file(path, f"{os.getpid()}\n{url}\n".encode(), 0o600)


def read_url(path: Path) -> str | None:
    """Return the stored URL, if its node is still running."""
    try:
        process, url = path.read_text("utf-8").splitlines()
    except (FileNotFoundError, ValueError):
        return None
    return url if process == str(process_of(path.parent)) else None  # A crashed node leaves its file behind.


@contextmanager
def stored_admin_url(directory: Path, url: str) -> Iterator[None]:
    """Offer the URL to ``dsdp url`` during the block."""
    path = directory / ADMIN_URL_FILE
    try:
        store_url(path, url)
    except OSError as error:
        log.warning("`dsdp url` will not work: cannot write %s: %s", path, error.strerror)
    try:
        yield
    finally:
        with suppress(OSError):
            path.unlink()
