"""The files through which a second ``dsdp up --model`` passes a model to the running node."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from reference_nodes.paths import replace_file

REQUEST_FILE = "up.model"
"""File in the identity directory that holds a ``--model`` value. The node deletes it after accepting or refusing it."""
REFUSAL_FILE = "up.model.refused"
"""File in which the node says why it refused the request, before it deletes the request."""


def write_request(directory: Path, model: str) -> None:
    """Leave a request for the node of this identity. Raises OSError."""
    (directory / REFUSAL_FILE).unlink(missing_ok=True)
    replace_file(directory / REQUEST_FILE, model.encode("utf-8", "surrogateescape"), 0o600)


def read_request(directory: Path) -> str | None:
    """Return the model that is requested, if any."""
    try:
        return (directory / REQUEST_FILE).read_bytes().decode("utf-8", "surrogateescape")
    except OSError:
        return None


def write_refusal(directory: Path, reason: str) -> None:
    """Leave the reason for the command that made the request. Write errors are ignored."""
    with suppress(OSError):
        replace_file(directory / REFUSAL_FILE, reason.encode("utf-8", "replace"), 0o600)


def take_refusal(directory: Path) -> str | None:
    """Return why the node refused the last request, if it did, and delete the file."""
    with suppress(OSError):
        reason = (directory / REFUSAL_FILE).read_text("utf-8")
        (directory / REFUSAL_FILE).unlink()
        return reason
    return None
