"""Aliases for this package's moved modules and renamed names. See :mod:`dsdproto.old_paths`."""

from dsdproto import old_paths

MOVED: dict[str, str] = {}
"""New import path by old path."""
OLD_NAMES: dict[str, dict[str, str]] = {}
"""For each module, the new name by old name."""


def install() -> None:
    """Make the old paths and names importable."""
    old_paths.install(MOVED, OLD_NAMES)
