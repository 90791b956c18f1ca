"""A fork server that preloads third-party packages, so that each mutant starts about half a second faster.

It imports nothing that a patch may change, so a forked mutant is the same program as ``python -m conformance.mutants``.
The server runs as ``python -m conformance.mutants._fork_server NUMBER``, where NUMBER is the file descriptor of its
socket.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from functools import cache

from dsdpsystem._processes import CAN_FORK, NEW_PROCESS_GROUP, kill_all

PACKAGES = (
    "asyncio", "cbor2", "cryptography.hazmat.primitives.asymmetric.ec", "cryptography.x509", "numpy", "platformdirs",
    "sqlite3", "ssl", "trio", "zeroconf.asyncio",
)  # fmt: skip
POLL_S = 0.005
ENDED, RUNNING = b"ended", b"lives"


class Child:
    """A process forked by :func:`_server`. Its pid (``number``) is not reused until the server reaps it."""

    def __init__(self, number: int) -> None:
        self.number = number

    def ended(self, seconds: float) -> bool:
        """Wait up to ``seconds`` for the process to exit, and return whether it has."""
        end = time.monotonic() + seconds
        while not self._signal_and_poll(0):
            if time.monotonic() >= end:
                return False
            time.sleep(POLL_S)
        return True

    def kill(self) -> None:
        self._signal_and_poll(signal.SIGKILL)

    def _signal_and_poll(self, number: int) -> bool:
        """Send the signal ``number`` (0 for none), and return whether the process has exited."""
        server = _server()
        server.send(json.dumps([self.number, number]).encode())
        return server.recv(16) == ENDED


class Subprocess(Child):
    """An ordinary subprocess, for platforms that do not use the fork server."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        super().__init__(process.pid)
        self._process = process

    def _signal_and_poll(self, number: int) -> bool:
        return self._process.poll() is not None

    def kill(self) -> None:
        kill_all(self.number)
        self._process.wait()


def start(arguments: Sequence[str], stdin: int, stdout: int, stderr: int) -> Child:
    """Run ``python -m conformance.mutants ARGUMENTS`` with these file descriptors."""
    if not CAN_FORK:
        command = [sys.executable, "-m", "conformance.mutants", *arguments]
        return Subprocess(subprocess.Popen(command, stdin=stdin, stdout=stdout, stderr=stderr, **NEW_PROCESS_GROUP))
    server = _server()
    socket.send_fds(server, [json.dumps(list(arguments)).encode()], [stdin, stdout, stderr])
    return Child(int(server.recv(16)))


@cache
def _server() -> socket.socket:
    """Start this process's fork server and return its socket. The server exits when the socket closes."""
    mine, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    fd = theirs.fileno()
    subprocess.Popen([sys.executable, "-m", __name__, str(fd)], pass_fds=[fd], stdin=subprocess.DEVNULL)
    theirs.close()
    return mine


def serve(requests: socket.socket) -> None:
    """Fork for each request that carries file descriptors, and answer status requests, until the socket closes."""
    children: set[int] = set()
    while True:
        data, fds, _, _ = socket.recv_fds(requests, 1 << 16, 3)
        if not data:
            return
        if not fds:
            requests.send(ENDED if _has_exited(children, *json.loads(data)) else RUNNING)
            continue
        child = os.fork()
        if child == 0:
            requests.close()
            for fd, target in zip(fds, (0, 1, 2)):
                os.dup2(fd, target)
                os.close(fd)
            sys.argv = ["conformance.mutants", *json.loads(data)]
            return
        children.add(child)
        for fd in fds:
            os.close(fd)
        requests.send(str(child).encode())


def _has_exited(children: set[int], child: int, signum: int) -> bool:
    """Send the signal ``signum`` to a child, unless it is 0, and return whether the child has exited."""
    if child not in children:
        return True
    if signum:
        os.kill(child, signum)
    if os.waitpid(child, 0 if signum == signal.SIGKILL else os.WNOHANG) == (0, 0):
        return False
    children.discard(child)
    return True


def main() -> None:
    for name in PACKAGES:
        with contextlib.suppress(ImportError):  # The mutant reports missing packages itself.
            importlib.import_module(name)
    gc.freeze()  # Keep the preloaded objects shared with the children.
    fd = int(sys.argv[1])
    serve(socket.socket(fileno=fd))
    if sys.argv[0] == "conformance.mutants":  # in a child
        from conformance.mutants.__main__ import main as run

        run()


if __name__ == "__main__":
    main()
