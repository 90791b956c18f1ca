"""Run many ``dsdp`` commands on a LAN machine without starting an interpreter for each.

A :mod:`multiprocessing` fork server imports the program once, and forks for each command.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.lan.processes import HANG_TIMEOUT_S, Watch
from tests.lan.terminals import Terminal

PRELOADED = ("reference_nodes.cli.main", "reference_nodes.cli.up_command", "reference_nodes.cli.serve_command",
             "reference_nodes.node", "reference_nodes.http", "dsdpmodels.loading", "dsdpmodels.tm1")  # fmt: skip
CLONE_NEWNET, CLONE_NEWNS, MNT_DETACH, MS_REC_SLAVE = 0x4000_0000, 0x2_0000, 2, 1 << 14 | 1 << 19
"""Flags for Linux's setns, unshare, umount2 and mount."""

context = multiprocessing.get_context("forkserver")


def enter_namespace(namespace: str) -> None:
    """Enter a network namespace and mount its system files, like ``ip netns exec``. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)

    def check(code: int) -> None:
        if code:
            raise OSError(ctypes.get_errno(), f"entering {namespace}")

    with open(f"/run/netns/{namespace}", "rb") as file:
        check(libc.setns(file.fileno(), CLONE_NEWNET))
    check(libc.unshare(CLONE_NEWNS))
    check(libc.mount(b"none", b"/", None, MS_REC_SLAVE, None))
    check(libc.umount2(b"/sys", MNT_DETACH))
    check(libc.mount(b"sysfs", b"/sys", b"sysfs", 0, None))


def run_child(namespace: str, argv: Sequence[str], environment: Mapping[str, str], stdin_text: str, out: str) -> None:
    """Run ``dsdp`` in the forked process."""
    os.setsid()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # tests that run in the background ignore Ctrl-C
    output = os.open(out, os.O_WRONLY)
    os.dup2(output, 1)
    os.dup2(output, 2)
    Path(f"{out}.in").write_text(stdin_text)
    os.dup2(os.open(f"{out}.in", os.O_RDONLY), 0)
    sys.stdin, sys.stdout, sys.stderr = (os.fdopen(number, mode, 1) for number, mode in enumerate("rww"))
    enter_namespace(namespace)
    os.environ.update(environment)
    from reference_nodes.cli.main import main

    code = main(argv)
    sys.stdout.flush()
    os._exit(code)


class Forked(Terminal):
    """A forked command with the interface of :class:`~tests.lan.terminals.Terminal`."""

    def __init__(
        self, namespace: str, argv: Sequence[str], environment: Mapping[str, str], stdin_text: str, out: Path
    ) -> None:
        context.set_forkserver_preload(list(PRELOADED))
        self.line = " ".join(argv)
        self.lines = []
        self.over = False
        self.watch = Watch()
        os.mkfifo(out)
        self._child = context.Process(
            target=run_child, args=(namespace, tuple(argv), dict(environment), stdin_text, str(out)), daemon=True
        )
        self._child.start()
        self._out = out
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    @property
    def pid(self) -> int:
        assert self._child.pid is not None
        return self._child.pid

    def _read(self) -> None:
        with self._out.open(encoding="utf-8") as output:
            self._take(output)

    def _wait(self) -> int:
        self._child.join(HANG_TIMEOUT_S)
        assert self._child.exitcode is not None, f"`{self.line}` hangs"
        return self._child.exitcode

    def close(self) -> None:
        self._child.kill()
        self._child.join(HANG_TIMEOUT_S)
        self._reader.join(HANG_TIMEOUT_S)
