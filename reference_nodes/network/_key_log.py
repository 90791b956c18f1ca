"""``SSLKEYLOGFILE``: the secrets of TLS connections in a file, with which Wireshark decrypts a capture.

Python's own HTTPS clients honour the variable too, without a word, and create the file for everybody to read. So
commands and nodes call :func:`key_log` before they do anything else.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path

from dsdpsystem._files import open_to_others
from reference_nodes.errors import NodeError

log = logging.getLogger("dsdp.tls")

VARIABLE = "SSLKEYLOGFILE"
ADVICE = f"Unless you are debugging, unset {VARIABLE}, start again and delete the file."

_announced: set[Path] = set()


class KeyLogError(NodeError):
    """The file that ``SSLKEYLOGFILE`` names cannot be written."""

    code = "key-log"


def asked_for() -> Path | None:
    """The file that the environment names."""
    name = os.environ.get(VARIABLE)
    return Path(name).absolute() if name else None


def key_log() -> Path | None:
    """The file to which secrets are appended, or None. A new one is its owner's alone. Warns once for each file.

    Raises :class:`KeyLogError`, but not for a file that could be written before: that must not end a running node.
    """
    path = asked_for()
    if path is None:
        return None
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600))
    except OSError as fault:
        text = f"{VARIABLE} names {path}, which cannot be written: {fault.strerror}."
        if path not in _announced:
            raise KeyLogError(text, "Name a file in a directory of your own, or unset the variable.") from fault
        log.warning("%s The secrets of some new connections will be missing.", text)
        return None
    if path not in _announced:
        _announced.add(path)
        log.warning(
            "WARNING: %s is set: the secrets of all TLS connections of this process are written to %s%s. Whoever has "
            "that file and the traffic can read prompts, answers, KV caches, the secret of a join token, and keys "
            "sent to the hub or a draft server, and can forge messages while a connection lasts. %s",
            VARIABLE,
            path,
            ", WHICH IS OPEN TO OTHER USERS OF THIS MACHINE" if open_to_others(path) else "",
            ADVICE,
        )
    return path
