"""Folders for work in progress. What a killed process left behind is removed by the next one that works there."""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dsdpmodels.base import ModelError

PREFIX = ".work-"
OLDER = (".pull-", ".convert-")
"""Prefixes of version 0.1.0, which had no locks."""
DAY = 86400.0

Say = Callable[[str], None]
"""Takes one line about what is going on."""


def silent(text: str) -> None:
    """A `Say` that says nothing."""


def check_space(what: object, needed: int, folder: Path, *, say: Say = silent, variable: str = "DSDP_HOME") -> None:
    """Raise ModelError if the disk with ``folder``, which need not exist yet, has less than ``needed`` bytes left; else
    say what is about to fill it. ``variable``: of the environment, that moves the folder.
    """
    free = shutil.disk_usage(next(path for path in (folder, *folder.parents) if path.exists())).free
    if needed > free:
        left = f"{folder} has {size_text(free)} left; {variable} can name one on another disk"
        raise ModelError(f"{what} needs {size_text(needed)}, and {left}")
    say(f"fetching {what}, which takes {size_text(needed)}; {folder} has {size_text(free)} left")


def size_text(count: int) -> str:
    """Bytes, for people."""
    return f"{count / 1e9:.1f} GB" if count >= 10**9 else f"{max(1, round(count / 1e6))} MB"


@contextmanager
def scratch(parent: Path) -> Iterator[Path]:
    """An empty folder in `parent`, made if need be; both it and what is in it are gone when the block ends."""
    from filelock import FileLock

    parent.mkdir(parents=True, exist_ok=True)
    clean(parent)
    handle = tempfile.NamedTemporaryFile(prefix=PREFIX, suffix=".lock", dir=parent, delete=False)  # noqa: SIM115
    handle.close()
    place = Path(handle.name)
    folder = place.with_suffix("")
    with FileLock(place):
        folder.mkdir()
        try:
            yield folder
        finally:
            _remove(folder, place)


def _remove(folder: Path, lock: Path) -> None:
    """While the lock is held. On Windows a file that is still mapped stays, until the next :func:`clean`."""
    shutil.rmtree(folder, ignore_errors=True)
    with suppress(PermissionError):  # Windows removes no open file. There filelock does it, at the release.
        lock.unlink(missing_ok=True)


def clean(parent: Path) -> None:
    """Remove the folders in `parent` whose processes have ended."""
    from filelock import FileLock, Timeout

    for place in {each.with_suffix(".lock") for each in parent.glob(f"{PREFIX}*")}:
        with suppress(Timeout, OSError), FileLock(place, timeout=0):
            _remove(place.with_suffix(""), place)
    for folder in parent.iterdir():
        with suppress(OSError):
            if folder.name.startswith(OLDER) and time.time() - folder.stat().st_mtime > DAY:
                shutil.rmtree(folder, ignore_errors=True)
