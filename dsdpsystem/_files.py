"""Files: locks, holes, and changes of names. Windows neither removes nor replaces a file that is open or mapped."""

from __future__ import annotations

import contextlib
import errno
import gc
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO

from . import _windows

LOCKED_BYTES = 1 if sys.platform == "win32" else 0
"""At the beginning of a locked file, which others cannot read."""
HELD = (errno.EACCES, errno.EAGAIN)
CANNOT_SYNC = (errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EBADF)
PAUSES = (0.01, 0.05, 0.2, 0.5, 1.0, 2.0)
"""Seconds between tries. A reader, a virus scanner or the search index has a file open for a moment."""


def try_lock(descriptor: int, shared: bool) -> bool:
    """Lock a file until it is closed; False: somebody else has it. Raises OSError for a file system without locks.

    :param shared: with others who say so. On Windows no lock is.
    """
    if sys.platform == "win32":
        from filelock import lock_descriptor

        return lock_descriptor(descriptor, blocking=False)
    import fcntl  # filelock takes the same lock here, but has no shared one.

    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in HELD:
            raise
        return False
    return True


def replace(source: Path, target: Path) -> None:
    """Give a file the name of another, or a folder that of an empty one, which need not be there. Raises OSError."""
    if sys.platform == "win32" and source.is_dir() and target.is_dir():
        target.rmdir()
    _when_closed(lambda: os.replace(source, target))


def remove(path: Path) -> None:
    """A file, if it is there. Raises OSError."""
    _when_closed(lambda: path.unlink(missing_ok=True))


def _when_closed(change: Callable[[], None]) -> None:
    for pause in PAUSES if sys.platform == "win32" else ():
        with contextlib.suppress(PermissionError):
            return change()
        gc.collect()  # An array that only a cycle of references holds keeps its file mapped.
        time.sleep(pause)
    change()


def extend(file: IO[bytes], size: int) -> None:
    """Make a file so many bytes long with a hole, which takes no room on the disk. Its position stays."""
    position = file.tell()
    if sys.platform == "win32" and size > file.seek(0, os.SEEK_END):
        _windows.make_sparse(file.fileno())
        file.seek(size - 1)  # Truncating would write all the zeros.
        file.write(b"\0")
    file.truncate(size)
    file.seek(position)


def changed(path: Path) -> int:
    """A number that grows when a file is changed, even if its date is set back afterwards. Raises OSError."""
    if sys.platform != "win32":
        return path.stat().st_ctime_ns
    with path.open("rb") as file:  # Python's ctime is when the file was made.
        return _windows.change_time(file.fileno())


def sync_directory(path: Path) -> None:
    """Make names that were added to or taken from the directory survive a crash, where the system lets us ask."""
    if sys.platform == "win32":
        return
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    except OSError as error:
        # Some network file systems cannot: they keep names by themselves, or nobody can make them.
        if error.errno not in CANNOT_SYNC:
            raise
    finally:
        os.close(handle)


def open_to_others(path: Path) -> bool:
    """Whether its mode gives other users any right. Windows has lists of rights instead, which are not looked at."""
    return sys.platform != "win32" and bool(path.stat().st_mode & 0o077)


def inherit_owner(path: Path) -> None:
    """As root, give a new file to the owner of its directory, so that a service with its own user can use it."""
    if sys.platform == "win32" or os.geteuid() != 0:
        return
    with contextlib.suppress(OSError):  # Some containers and file systems allow no change of owner.
        # One descriptor for both steps: the directory's owner cannot redirect the second with a symbolic link.
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            if (owner := os.fstat(directory)).st_uid != 0:
                os.chown(path.name, owner.st_uid, owner.st_gid, dir_fd=directory, follow_symlinks=False)
        finally:
            os.close(directory)
