"""Support ``SSLKEYLOGFILE``, which logs TLS secrets to a file so that Wireshark can decrypt a capture.

Python's HTTPS clients also honor the variable, silently, and create the file world-readable. So commands and nodes
call :func:`key_log` before doing anything else.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path

from dsdproto.errors import NodeError
from dsdpsystem._files import open_to_others

log = logging.getLogger("dsdp.tls")

VARIABLE = "SSLKEYLOGFILE"
ADVICE = f"Unless you are debugging, unset {VARIABLE}, restart and delete the file."

_announced: set[Path] = set()


class KeyLogError(NodeError):
    """The file that ``SSLKEYLOGFILE`` names cannot be written."""

    code = "key-log"


def configured_path() -> Path | None:
    """Return the path in ``SSLKEYLOGFILE``, or None if it is unset."""
    name = os.environ.get(VARIABLE)
    return Path(name).absolute() if name else None


def key_log() -> Path | None:
    """Return the key log's path, or None. Create a missing file with mode 0600, and warn once per file.

    Raises :class:`KeyLogError` if the file is not writable, unless it was earlier: that must not stop a running node.
    """
    path = configured_path()
    if path is None:
        return None
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600))
    except OSError as fault:
        text = f"{VARIABLE} names {path}, which cannot be written: {fault.strerror}."
        if path not in _announced:
            raise KeyLogError(text, "Set it to a file in a writable directory, or unset it.") from fault
        log.warning("%s The secrets of some new connections will be missing.", text)
        return None
    if path not in _announced:
        _announced.add(path)
        log.warning(
            "WARNING: %s is set: the secrets of all TLS connections of this process are written to %s%s. Anyone with "
            "that file and the traffic can read prompts, responses, KV caches, join token secrets, and API keys sent "
            "to Hugging Face or a draft server, and can forge messages while a connection lasts. %s",
            VARIABLE,
            path,
            ", WHICH IS OPEN TO OTHER USERS OF THIS MACHINE" if open_to_others(path) else "",
            ADVICE,
        )
    return path
