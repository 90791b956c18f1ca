"""Which process runs the node of an identity: a locked file beside its keys, so that other commands can find it."""

from __future__ import annotations

import logging
import os
import platform
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dsdpsystem._files import LOCKED_BYTES
from dsdpsystem._processes import place as place
from reference_nodes import locks
from reference_nodes.errors import NodeError

log = logging.getLogger("dsdp.node")

NAME = "node.pid"
PLACE = "node.place"
"""File beside it: where that number means this process, and the name of the machine."""
REQUEST = "node.drain"
"""File beside it that asks the node to drain. The node removes it when it has seen it."""
REQUEST_EVERY = 0.25
"""Seconds between two looks for it."""


class Elsewhere(NodeError):
    """The node runs where its process id means nothing here."""

    code = "runs-elsewhere"


@contextmanager
def announced(directory: Path) -> Iterator[bool]:
    """For the time of the block this process is the one. Gives False, and does nothing, where another one is."""
    with open(directory / NAME, "a+b", buffering=0) as file:
        try:
            free = locks.take(file)
        except locks.NoLocks as error:
            log.info("`dsdp drain` will not find this node: %s", error.text)
            free = False
        if free:
            take_request(directory)  # It was meant for an earlier node.
            file.truncate(0)
            try:
                (directory / PLACE).write_text(f"{place()}\n{platform.node()}\n", "utf-8")
                file.write(b" " * LOCKED_BYTES + str(os.getpid()).encode())
            except OSError as error:
                log.warning("`dsdp drain` will not find this node: cannot write in %s: %s", directory, error.strerror)
        yield free


def process_of(directory: Path) -> int | None:
    """Its process id; None: no node of this identity runs, as far as one can tell.

    Raises :class:`Elsewhere` where it runs in another container or on another machine.
    """
    try:
        with open(directory / NAME, "rb") as file:
            if locks.take(file, shared=True):
                return None
            file.seek(LOCKED_BYTES)
            process = int(file.read())
    except (OSError, ValueError, locks.NoLocks):
        return None
    try:
        where, machine = (directory / PLACE).read_text("utf-8").splitlines()
    except (OSError, ValueError):  # an earlier version runs it
        return process
    if where != place():
        raise Elsewhere(
            f"the node runs in another container or on another machine ({machine}).", "Run the same command there."
        )
    return process


def ask_to_drain(directory: Path) -> None:
    """Leave a request for the node. Raises OSError."""
    with suppress(FileExistsError):
        (directory / REQUEST).touch(exist_ok=False)


def take_request(directory: Path) -> bool:
    """Whether there was one. Of several who try at once, one gets it."""
    try:
        (directory / REQUEST).unlink()
    except OSError:
        return False
    return True
