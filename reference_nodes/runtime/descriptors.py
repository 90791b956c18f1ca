"""File descriptors: each connection takes one, and systems give a process few unless it asks."""

from __future__ import annotations

from dsdpsystem._limits import raise_descriptors


def raise_limit() -> None:
    """Let this process have as many as it may need. For programs of our own: a limit belongs to whoever starts one."""
    raise_descriptors()
