"""A locked PID file in a node's identity directory, through which other commands find and drain the running node."""

from __future__ import annotations

import logging
import os
import platform
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from dsdproto.errors import NodeError
from dsdpsystem._files import LOCKED_BYTES
from dsdpsystem._processes import place
from reference_nodes.local import locks
from reference_nodes.paths import CLIENT_NAME, DEFAULT_NAME, name_of_host

log = logging.getLogger("dsdp.node")

NAME = "node.pid"
NAMESPACE_FILE = "node.place"
"""File next to the PID file that records the PID namespace and the machine's name."""
REQUEST = "node.drain"
"""File whose presence asks the node to drain. The node deletes it on seeing it."""
REQUEST_EVERY = 0.25
"""Seconds between checks for the drain request file."""


class NodeNotLocal(NodeError):
    """The node runs in another container or on another machine, so its process ID is not valid here."""

    code = "runs-elsewhere"
    machine = ""
    """the host name of that container or machine"""


@contextmanager
def hold_pid_file(directory: Path) -> Iterator[bool]:
    """Hold the PID file during the block. Yields False, and changes nothing, if another process holds it."""
    with ExitStack() as stack:
        try:
            file = stack.enter_context(open(directory / NAME, "a+b", buffering=0))
            free = locks.take(file)
        except OSError as error:
            log.warning("`dsdp drain` will not find this node: cannot write in %s: %s", directory, error.strerror)
            free = False
        except locks.NoLocks as error:
            log.info("`dsdp drain` will not find this node: %s", error.text)
            free = False
        if free:
            take_request(directory)  # It was meant for an earlier node.
            file.truncate(0)
            try:
                (directory / NAMESPACE_FILE).write_text(f"{place()}\n{platform.node()}\n", "utf-8")
                file.write(b" " * LOCKED_BYTES + str(os.getpid()).encode())
            except OSError as error:
                log.warning("`dsdp drain` will not find this node: cannot write in %s: %s", directory, error.strerror)
        yield free


def process_of(directory: Path) -> int | None:
    """Return the ID of the process that runs this identity's node, or None if none appears to be running.

    Raises :class:`NodeNotLocal` if the node runs in another container or on another machine.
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
        where, machine = (directory / NAMESPACE_FILE).read_text("utf-8").splitlines()
    except (OSError, ValueError):  # The node has yet to write it.
        return process
    if where != place():
        error = NodeNotLocal(
            f"the node runs in another container or on another machine ({machine}).", "Run the same command there."
        )
        error.machine = machine
        raise error
    return process


def name_for_shared_home(directory: Path) -> str | None:
    """Return a name for this host's own node, if a host of another name is running the identity in ``directory``."""
    try:
        process_of(directory)
    except NodeNotLocal as error:
        name = name_of_host(socket.gethostname())
        return None if name in (name_of_host(error.machine), DEFAULT_NAME, CLIENT_NAME) else name
    return None


def ask_to_drain(directory: Path) -> None:
    """Create the drain request file. Raises OSError."""
    with suppress(FileExistsError):
        (directory / REQUEST).touch(exist_ok=False)


def take_request(directory: Path) -> bool:
    """Consume the drain request, and return whether there was one. Only one of several concurrent callers gets it."""
    try:
        (directory / REQUEST).unlink()
    except OSError:
        return False
    return True
