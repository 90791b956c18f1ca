"""File locks that are released when their process exits."""

from __future__ import annotations

import errno
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

from dsdproto.errors import NodeError
from dsdpsystem._files import inherit_owner, try_lock

LOCK_TIMEOUT_S = 2.0


class NoLocks(NodeError):
    """The file system does not support locks, as on some network drives."""

    code = "no-locks"


def take(file: IO[Any], *, shared: bool = False) -> bool:
    """Lock ``file`` until it is closed. Return False if another process holds the lock.

    Locks are always exclusive on Windows. Raises :class:`NoLocks` if the file system does not support locks.
    """
    try:
        return try_lock(file.fileno(), shared)
    except OSError as error:
        text = f"{file.name}: this file system has no locks ({error.strerror})."
        raise NoLocks(text, "Move DSDP_HOME to a local disk.") from error


@contextmanager
def exclusive(path: Path) -> Iterator[None]:
    """Hold a lock file during a short update. On a file system without locks, the block runs unlocked.

    Raises OSError, also if another process holds it for more than :data:`LOCK_TIMEOUT_S`.
    """
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    with open(path, "ab") as file:
        inherit_owner(path)
        with suppress(NoLocks):
            while not take(file):
                if time.monotonic() > deadline:
                    raise TimeoutError(errno.ETIMEDOUT, "Locked by another process", str(path))
                time.sleep(0.005)
        yield
