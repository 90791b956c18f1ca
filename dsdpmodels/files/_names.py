"""Compare model names. As on the hub and in Ollama, letter case matters only if nothing else tells two names apart."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

LATEST = ":latest"
"""Ollama's default tag, which many clients append to model names."""


def without_latest(name: str) -> str:
    return name[: -len(LATEST)] if name.lower().endswith(LATEST) else name


def name_key(name: str) -> str:
    """Return what all spellings of a name share: it has no letter case, and lacks Ollama's default tag."""
    return without_latest(name).lower()


def spellings(name: str, known: Iterable[str]) -> list[str]:
    """Return `name` alone if it is `known`, or else its known spellings, sorted."""
    key = name_key(name)
    found = {each for each in known if name_key(each) == key}
    return [name] if name in found else sorted(found)


def existing_spelling(path: Path) -> Path:
    """Return the entry of the parent folder that has this name in any letter case, or else `path`."""
    with suppress(OSError):
        if not path.exists() and (found := spellings(path.name, os.listdir(path.parent))):
            return path.with_name(found[0])
    return path
