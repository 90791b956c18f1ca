"""Platform-specific process and file system helpers, tested on the current platform."""

from __future__ import annotations

import errno
import json
import os
import socket
import stat
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import psutil
import pytest

from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.reach import command
from dsdpmodels import cores, memory
from dsdpmodels.files.scratch import clean, scratch
from dsdproto.errors import LocalError
from dsdpsystem import _files, _network, _processes, _windows
from reference_nodes.cli.main import main
from reference_nodes.local.pid_file import ask_to_drain, hold_pid_file, process_of, take_request
from reference_nodes.network.interfaces import list_interfaces
from reference_nodes.paths import publish_directory, replace_file, sync_directory
from tests.support.processes import DSDP, spawn

MB = 1 << 20
TIMEOUT_S = 240.0
WINDOWS = sys.platform == "win32"


def test_write_socket_on_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_network, "sys", SimpleNamespace(platform="win32"))
    near, far = socket.socketpair()
    with near, far:
        near.setblocking(False)
        assert _network.write_socket(near.fileno(), b"abc") == 3 and far.recv(9) == b"abc"
        with pytest.raises(BlockingIOError):
            while True:
                _network.write_socket(near.fileno(), bytes(1 << 16))
        assert near.fileno() > 0, "the socket is still open"


@pytest.mark.skipif(WINDOWS, reason="it syncs no folders")
def test_a_file_system_that_cannot_sync_folders_is_good_enough(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    real = os.fsync

    def fsync(number: int) -> None:
        if stat.S_ISDIR(os.fstat(number).st_mode):
            raise OSError(fault, "no")
        real(number)

    monkeypatch.setattr(os, "fsync", fsync)
    fault = errno.EINVAL
    replace_file(tmp_path / "a", b"x", 0o600)
    assert (tmp_path / "a").read_bytes() == b"x"
    fault = errno.EIO
    with pytest.raises(OSError, match="no"):
        sync_directory(tmp_path)


def test_memory_and_cores_are_this_machines() -> None:
    assert 0 < memory.free_bytes() != memory.FALLBACK_FREE_BYTES and (memory.reachable_bytes() or 0) > 0
    # In a new process: this one may reuse memory that earlier tests freed, and not grow.
    program = (
        "from dsdpmodels.memory import taken_bytes; from dsdpsystem._memory import writable;"
        f"before = taken_bytes(), writable(); filled = b'x' * {64 * MB};"
        "print(min(taken_bytes() - before[0], writable() - before[1]))"
    )
    assert int(subprocess.check_output([sys.executable, "-c", program])) > 32 * MB
    processors = cores.usable_processors()
    assert 1 <= cores._performance_cores() <= cores.physical_cores() <= len(processors)


def test_the_machine_has_a_loopback_interface() -> None:
    assert any("127.0.0.1" in each.ipv4 and each.loopback for each in list_interfaces())


@pytest.mark.skipif(not WINDOWS, reason="calls of Windows")
def test_windows_takes_our_structures(tmp_path: Path) -> None:
    assert len(list(_windows.core_classes(_windows.core_records()))) == psutil.cpu_count(logical=False)
    assert _windows.cap_memory(1 << 40)
    with (tmp_path / "a").open("wb") as file:
        assert _windows.make_sparse(file.fileno())


def mapped_in_a_cycle(path: Path) -> None:
    path.write_bytes(b"weights")
    cycle: list[object] = [np.memmap(path, np.uint8, "r")]
    cycle.append(cycle)


def test_a_file_that_was_mapped_is_removed_and_replaced(tmp_path: Path) -> None:
    mapped_in_a_cycle(tmp_path / "a")
    replace_file(tmp_path / "a", b"new", 0o644)
    assert (tmp_path / "a").read_bytes() == b"new"
    mapped_in_a_cycle(tmp_path / "a")
    _files.remove(tmp_path / "a")
    assert list(tmp_path.iterdir()) == []


def test_a_folder_is_published_in_the_place_of_an_empty_one(tmp_path: Path) -> None:
    (tmp_path / "node").mkdir()
    publish_directory(tmp_path / "node", {"key": (b"a\nb", 0o600)})
    assert (tmp_path / "node" / "key").read_bytes() == b"a\nb"


def test_cleanup_removes_only_unused_scratch_directories(tmp_path: Path) -> None:
    (tmp_path / ".work-left").mkdir()
    with scratch(tmp_path) as work:
        clean(tmp_path)
        (work / "a").write_bytes(b"weights")
        held = np.memmap(work / "a", np.uint8, "r")
    del held
    clean(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_a_file_is_extended_with_zeros(tmp_path: Path) -> None:
    with (tmp_path / "a").open("wb") as file:
        file.write(b"head")
        _files.extend(file, 4)
        _files.extend(file, MB)
        file.write(b"er")
    assert (tmp_path / "a").read_bytes() == b"header".ljust(MB, b"\0")


def test_a_process_is_killed_with_its_children() -> None:
    child = "import time; print(flush=True); time.sleep(3600)"
    parent = f"import subprocess, sys; subprocess.run([sys.executable, '-S', '-c', {child!r}], stdout=sys.stdout)"
    with spawn([sys.executable, "-S", "-c", parent], stdout=subprocess.PIPE, **_processes.NEW_PROCESS_GROUP) as process:
        assert process.stdout is not None and process.stdout.readline()
        _processes.kill_all(process.pid)
        process.communicate(timeout=TIMEOUT_S)  # EOF comes only after every process with the pipe has exited.


def test_the_suite_reads_commands_with_this_systems_paths(tmp_path: Path) -> None:
    words = [sys.executable, str(tmp_path / "two words"), "#1"]
    assert ExecAdapter(_processes.quoted(*words)).command == command.filled(_processes.quoted(*words)) == words
    with pytest.raises(LocalError, match="No closing quotation"):
        ExecAdapter("'node")


def test_node_ignores_a_stale_drain_request(tmp_path: Path) -> None:
    ask_to_drain(tmp_path)
    with hold_pid_file(tmp_path) as first:
        assert first and process_of(tmp_path) == os.getpid() and not take_request(tmp_path)
        ask_to_drain(tmp_path)
        with hold_pid_file(tmp_path) as second:
            assert not second
        assert take_request(tmp_path) and not take_request(tmp_path)
    assert process_of(tmp_path) is None


def test_a_node_is_drained_without_a_signal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    assert main(["init"]) == 0
    words = ["serve", "--roles", "leader", "--no-mdns", "--host", "127.0.0.1", "--json", "--until-eof"]
    pipe = subprocess.PIPE
    with spawn([*DSDP, *words], stdin=pipe, stdout=pipe) as node:
        assert node.stdout is not None and json.loads(node.stdout.readline())["event"] == "ready"
        assert main(["drain"]) == 0
        assert node.wait(TIMEOUT_S) == 0
