"""Locate the data directory, write files atomically, and parse untrusted JSON."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import sys
from pathlib import Path
from typing import Any

from dsdproto.errors import NodeError
from dsdpsystem._files import replace, sync_directory

HOME_VARIABLE = "DSDP_HOME"


class NoHome(NodeError):
    """The data directory cannot be determined, or its path is a file."""

    code = "no-home"


def home() -> Path:
    """Return the data directory, without creating it: ``$DSDP_HOME`` if set, else the platform's user data directory.

    Raises :class:`NoHome` if the user has no home directory, or if the path is a file.
    """
    try:
        return as_home(_home())
    except RuntimeError as error:
        raise NoHome("this user has no home directory.", f"Set {HOME_VARIABLE} to a folder for its data.") from error


def as_home(path: Path) -> Path:
    """Return ``path`` for use as the data directory; it need not exist. Raises :class:`NoHome` if it is a file."""
    if path.is_file():
        raise NoHome(f"{path} is a file.", f"Set {HOME_VARIABLE} or --home to a folder for data.")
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
        # The path that platformdirs would return on Linux. vLLM's environment may not have that package.
        return Path(os.environ.get("XDG_DATA_HOME", "").strip() or "~/.local/share").expanduser() / "dsdp"
    return Path(platformdirs.user_data_dir("dsdp", appauthor=False))


def replace_file(target: Path, content: bytes, mode: int) -> None:
    """Replace ``target`` atomically: readers see either the old or the new content, never a partial file."""
    temporary = target.with_name(f".{target.name}.{secrets.token_hex(6)}")
    try:
        write_new(temporary, content, mode)
        replace(temporary, target)
    finally:
        with contextlib.suppress(FileNotFoundError):
            temporary.unlink()
    sync_directory(target.parent)


def write_new(path: Path, content: bytes, mode: int) -> None:
    """Create a file that must not exist yet, and fsync it."""
    # O_EXCL with the mode given at creation: a secret is never readable by others, not even for a moment.
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(handle, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def from_json(text: str | bytes) -> Any:
    """Parse untrusted JSON. Raises ValueError if it is invalid or nested too deeply."""
    try:
        return json.loads(text)
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None
