"""Locks on files, which go when their process goes."""

from __future__ import annotations

from typing import IO, Any

from dsdpsystem._files import try_lock
from reference_nodes.errors import NodeError


class NoLocks(NodeError):
    """The file lies where nothing can be locked, as on some network drives."""

    code = "no-locks"


def take(file: IO[Any], *, shared: bool = False) -> bool:
    """Lock it until it is closed; False: another process has it. On Windows no lock is shared.

    Raises :class:`NoLocks` for a file system without them.
    """
    try:
        return try_lock(file.fileno(), shared)
    except OSError as error:
        text = f"{file.name}: this file system has no locks ({error.strerror})."
        raise NoLocks(text, "Move DSDP_HOME to a local disk.") from error
