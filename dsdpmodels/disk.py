"""Where data lives, how a file is replaced in one piece, and what a stranger's JSON says."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import sys
from pathlib import Path
from typing import Any

from dsdproto.errors import NodeError
from dsdpsystem._files import CANNOT_SYNC as CANNOT_SYNC
from dsdpsystem._files import replace
from dsdpsystem._files import sync_directory as sync_directory

HOME_VARIABLE = "DSDP_HOME"


class NoHome(NodeError):
    """Nobody said where data belongs, and the system does not know."""

    code = "no-home"


def home() -> Path:
    """``$DSDP_HOME`` if set, else the platform's user data directory. Not created.

    Raises :class:`NoHome` for a user without a home directory, and for a file.
    """
    try:
        return as_home(_home())
    except RuntimeError as error:
        raise NoHome("this user has no home directory.", f"Set {HOME_VARIABLE} to a folder for its data.") from error


def as_home(path: Path) -> Path:
    """The same, which may be created there. Raises :class:`NoHome` for a file."""
    if path.is_file():
        raise NoHome(f"{path} is a file.", f"Name a folder for data: {HOME_VARIABLE}, or --home.")
    return path


def _home() -> Path:
    chosen = os.environ.get(HOME_VARIABLE)
    if chosen:
        return Path(chosen).expanduser().absolute()
    try:
        import platformdirs
    except ModuleNotFoundError:
        if sys.platform != "linux":
            raise
        # What it says there. vLLM's environment need not have it.
        return Path(os.environ.get("XDG_DATA_HOME", "").strip() or "~/.local/share").expanduser() / "dsdp"
    return Path(platformdirs.user_data_dir("dsdp", appauthor=False))


def replace_file(target: Path, content: bytes, mode: int) -> None:
    """Replace ``target`` in one step: a reader sees the old content or the new, never a part."""
    draft = target.with_name(f".{target.name}.{secrets.token_hex(6)}")
    try:
        write_new(draft, content, mode)
        replace(draft, target)
    finally:
        with contextlib.suppress(FileNotFoundError):
            draft.unlink()
    sync_directory(target.parent)


def write_new(path: Path, content: bytes, mode: int) -> None:
    """Write a file that is not there yet, down to the disk."""
    # O_EXCL with the mode given at creation: a secret is never readable by others, not even for a moment.
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(handle, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def from_json(text: str | bytes) -> Any:
    """What a stranger's JSON says. Raises ValueError for what is none, and for what is nested too deeply to be read."""
    try:
        return json.loads(text)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
