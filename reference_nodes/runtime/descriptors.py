"""Raise the file descriptor limit. Each connection needs a descriptor, and the default limit is low."""

from __future__ import annotations

from dsdpsystem._limits import raise_descriptors


def raise_limit() -> None:
    """Raise this process's descriptor limit. For DSDP's own commands only: a library must not change its host's."""
    raise_descriptors()
