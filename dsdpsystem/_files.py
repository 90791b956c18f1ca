"""Portable file locks, sparse files and renames. Windows cannot remove or replace a file that is open or mapped."""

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
"""Number of bytes at the start of a locked file that other processes cannot read."""
LOCK_HELD_ERRNOS = (errno.EACCES, errno.EAGAIN)
CANNOT_SYNC = (errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EBADF)
RETRY_DELAYS_S = (0.01, 0.05, 0.2, 0.5, 1.0, 2.0)
"""Seconds between retries on Windows, where a reader, virus scanner or search indexer may briefly hold a file open."""


def try_lock(descriptor: int, shared: bool) -> bool:
    """Lock a file until it is closed. Return False if it is already locked. Raises OSError if locks are unsupported.

    :param shared: take a shared lock. On Windows all locks are exclusive.
    """
    if sys.platform == "win32":
        from filelock import lock_descriptor

        return lock_descriptor(descriptor, blocking=False)
    import fcntl  # filelock takes the same lock here, but has no shared one.

    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in LOCK_HELD_ERRNOS:
            raise
        return False
    return True


def replace(source: Path, target: Path) -> None:
    """Rename ``source`` to ``target``, replacing any file or empty directory there. Raises OSError."""
    if sys.platform == "win32" and source.is_dir() and target.is_dir():
        target.rmdir()
    _retry_while_open(lambda: os.replace(source, target))


def remove(path: Path) -> None:
    """Delete a file if it exists. Raises OSError."""
    _retry_while_open(lambda: path.unlink(missing_ok=True))


def _retry_while_open(change: Callable[[], None]) -> None:
    for pause in RETRY_DELAYS_S if sys.platform == "win32" else ():
        with contextlib.suppress(PermissionError):
            return change()
        gc.collect()  # An array in an uncollected reference cycle keeps its file mapped.
        time.sleep(pause)
    change()


def extend(file: IO[bytes], size: int) -> None:
    """Extend a file to ``size`` bytes with a sparse hole that uses no disk space. The file position is unchanged."""
    position = file.tell()
    if sys.platform == "win32" and size > file.seek(0, os.SEEK_END):
        _windows.make_sparse(file.fileno())
        file.seek(size - 1)  # Truncating would write all the zeros.
        file.write(b"\0")
    file.truncate(size)
    file.seek(position)


def changed(path: Path) -> int:
    """Return a file's change time, which increases even if its modification time is reset. Raises OSError."""
    if sys.platform != "win32":
        return path.stat().st_ctime_ns
    with path.open("rb") as file:  # On Windows, Python's ctime is the creation time.
        return _windows.change_time(file.fileno())


def sync_directory(path: Path) -> None:
    """Flush a directory's entries to disk so that they survive a crash, where the system supports it."""
    if sys.platform == "win32":
        return
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    except OSError as error:
        # Some network file systems cannot sync a directory. They either do it implicitly or offer no way to do it.
        if error.errno not in CANNOT_SYNC:
            raise
    finally:
        os.close(handle)


def open_to_others(path: Path) -> bool:
    """Return whether the file mode grants other users any access. Always False on Windows: ACLs are not checked."""
    return sys.platform != "win32" and bool(path.stat().st_mode & 0o077)


def is_private(descriptor: int) -> bool:
    """Return whether an open file belongs to this user, and no other has access. Always True on Windows."""
    if sys.platform == "win32":
        return True
    status = os.fstat(descriptor)
    return status.st_uid == os.geteuid() and not status.st_mode & 0o077


def inherit_owner_recursively(path: Path) -> None:
    """As root, give a directory and root's files in it to the owner of its parent. Links are never followed."""
    if sys.platform == "win32" or os.geteuid() != 0:
        return
    with contextlib.suppress(OSError):
        if (owner := path.parent.stat()).st_uid == 0:
            return
        for _, _, names, directory in os.fwalk(path):
            for name in (".", *names):
                with contextlib.suppress(OSError):
                    file = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory)
                    try:
                        found = os.fstat(file)
                        if found.st_uid == 0 and (name == "." or found.st_nlink == 1):
                            os.fchown(file, owner.st_uid, owner.st_gid)
                    finally:
                        os.close(file)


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


def drop_from_page_cache(path: Path) -> None:
    """Tell the system that a file will not be read again soon. Only Linux acts on it."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError), path.open("rb", buffering=0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
