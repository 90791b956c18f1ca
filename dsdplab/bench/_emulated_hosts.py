"""Emulated machines for benchmarks: network namespaces, a shaped link between two of them, and a throttled processor.

The link is a pair of TAP devices whose frames this process forwards, because not every kernel has netem. Nothing in a
namespace can reach the host's network, and everything disappears with the process. It needs Linux and root.
"""

from __future__ import annotations

import ctypes
import os
import random
import select
import shutil
import struct
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial

import psutil

CLONE_NEWNET = 0x40000000
TUNSETIFF, IFF_TAP_NO_PI = 0x400454CA, 0x1002
OWN_NAMESPACE = "/proc/thread-self/ns/net"
QUEUE_S = 0.3
"""A link drops frames that would wait longer than this, like a home router's buffer."""
RUN_S = 0.01
"""A throttled process runs for this long at a time."""
POLL_S = 0.2


@dataclass(frozen=True, slots=True)
class LinkShape:
    bits_per_s: float
    rtt_s: float
    jitter_s: float = 0.0
    """the round trip varies by up to this much in either direction"""

    @property
    def mtu(self) -> int:
        """Frames last about a millisecond. With 1,500 bytes, forwarding a gigabit would take a core from the nodes."""
        return min(max(round(self.bits_per_s / 8000), 1500), 60000)


def can_emulate() -> bool:
    """Return whether this process may create hosts."""
    if sys.platform != "linux" or not (shutil.which("ip") and shutil.which("nsenter")):
        return False
    try:
        with open_host(1, 1500):
            return True
    except (OSError, subprocess.CalledProcessError):
        return False


def _libc(function: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments):
        raise OSError(ctypes.get_errno(), f"{function} failed")


@contextmanager
def _restore_namespace() -> Iterator[None]:
    with open(OWN_NAMESPACE, "rb") as own:
        try:
            yield
        finally:
            _libc("setns", own.fileno(), CLONE_NEWNET)


@dataclass(frozen=True, slots=True)
class Host:
    """The file descriptors of a network namespace and of its only interface."""

    namespace: int
    tap: int

    @property
    def prefix(self) -> list[str]:
        """The words that run a command on this host."""
        return ["nsenter", f"--net=/proc/{os.getpid()}/fd/{self.namespace}"]

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Create this thread's new sockets on the host."""
        with _restore_namespace():
            _libc("setns", self.namespace, CLONE_NEWNET)
            yield


@contextmanager
def open_host(number: int, mtu: int) -> Iterator[Host]:
    """Create a host whose address ends in ``number``. Raises OSError, CalledProcessError."""
    import fcntl

    with ExitStack() as stack:
        with _restore_namespace():
            _libc("unshare", CLONE_NEWNET)
            namespace = stack.enter_context(open(OWN_NAMESPACE, "rb"))
            tap = stack.enter_context(open("/dev/net/tun", "r+b", buffering=0))
            fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", b"eth0", IFF_TAP_NO_PI))
        host = Host(namespace.fileno(), tap.fileno())
        script = f"link set lo up\naddr add 10.77.0.{number}/24 dev eth0\nlink set eth0 mtu {mtu} up\n"
        subprocess.run([*host.prefix, "ip", "-batch", "-"], input=script.encode(), check=True)
        yield host


@contextmanager
def _in_thread(task: Callable[[threading.Event], None]) -> Iterator[None]:
    stop = threading.Event()
    thread = threading.Thread(target=task, args=(stop,), daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _forward(source: int, sink: int, shape: LinkShape, stop: threading.Event) -> None:
    frames: deque[tuple[float, bytes]] = deque()
    rng = random.Random(source)
    free_at = 0.0
    while not stop.is_set():
        timeout = max(frames[0][0] - time.monotonic(), 0.0) if frames else POLL_S
        if select.select([source], [], [], timeout)[0]:
            frame = os.read(source, 1 << 16)
            now = time.monotonic()
            if free_at < now + QUEUE_S:
                free_at = max(free_at, now) + 8 * len(frame) / shape.bits_per_s
                frames.append((free_at + (shape.rtt_s + rng.uniform(-1.0, 1.0) * shape.jitter_s) / 2, frame))
        while frames and frames[0][0] <= time.monotonic():
            os.write(sink, frames.popleft()[1])


@contextmanager
def linked(one: Host, other: Host, shape: LinkShape) -> Iterator[None]:
    """Forward frames between two hosts, in order."""
    with (
        _in_thread(partial(_forward, one.tap, other.tap, shape)),
        _in_thread(partial(_forward, other.tap, one.tap, shape)),
    ):
        yield


def throttled(pid: int, share: float) -> AbstractContextManager[None]:
    """Let a process run for only ``share`` of the time, as if it were slower or another program took its cores."""

    def throttle(stop: threading.Event) -> None:
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(pid)
            while share < 1.0 and not stop.wait(RUN_S):
                process.suspend()
                stop.wait(RUN_S * (1.0 / share - 1.0))
                process.resume()

    return _in_thread(throttle)
