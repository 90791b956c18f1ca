"""Temporary folders and disk space checks. Folders left by a killed process are removed by the next user."""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dsdpmodels.base import ModelError

PREFIX = ".work-"
LEGACY_PREFIXES = (".pull-", ".convert-")
"""Prefixes of scratch folders that have no lock."""
DAY = 86400.0

Say = Callable[[str], None]
"""Callback that takes a one-line status message."""


def silent(text: str) -> None:
    """Discard a status message. This is the default `Say`."""


def check_space(what: object, needed: int, folder: Path, *, say: Say = silent, variable: str = "DSDP_HOME") -> None:
    """Raise ModelError if the disk of ``folder`` has fewer than ``needed`` bytes free; otherwise announce the download.

    ``folder`` need not exist yet. ``variable``: the environment variable that relocates it.
    """
    free = shutil.disk_usage(next(path for path in (folder, *folder.parents) if path.exists())).free
    if needed > free:
        left = f"{folder} has {size_text(free)} left; set {variable} to use another disk"
        raise ModelError(f"{what} needs {size_text(needed)}, and {left}")
    say(f"downloading {what}, which takes {size_text(needed)}; {folder} has {size_text(free)} left")


def size_text(count: int) -> str:
    """Format a byte count in MB or GB. Only 0 is shown as 0 MB."""
    return f"{count / 1e9:.1f} GB" if count >= 10**9 else f"{max(count > 0, round(count / 1e6)):d} MB"


@contextmanager
def scratch(parent: Path) -> Iterator[Path]:
    """Yield an empty temporary folder in `parent`, which is created if needed. Delete the folder on exit."""
    from filelock import FileLock

    parent.mkdir(parents=True, exist_ok=True)
    clean(parent)
    handle = tempfile.NamedTemporaryFile(prefix=PREFIX, suffix=".lock", dir=parent, delete=False)  # noqa: SIM115
    handle.close()
    lock = Path(handle.name)
    folder = lock.with_suffix("")
    with FileLock(lock):
        folder.mkdir()
        try:
            yield folder
        finally:
            _remove(folder, lock)


def _remove(folder: Path, lock: Path) -> None:
    """Delete a folder whose lock is held. On Windows, a file that is still mapped stays until the next `clean`."""
    shutil.rmtree(folder, ignore_errors=True)
    with suppress(PermissionError):  # Windows cannot delete an open file; there, filelock deletes it on release.
        lock.unlink(missing_ok=True)


def clean(parent: Path) -> None:
    """Remove the folders in `parent` whose processes have ended."""
    from filelock import FileLock, Timeout

    for lock in {each.with_suffix(".lock") for each in parent.glob(f"{PREFIX}*")}:
        with suppress(Timeout, OSError), FileLock(lock, timeout=0):
            _remove(lock.with_suffix(""), lock)
    for folder in parent.iterdir():
        with suppress(OSError):
            if folder.name.startswith(LEGACY_PREFIXES) and time.time() - folder.stat().st_mtime > DAY:
                shutil.rmtree(folder, ignore_errors=True)
