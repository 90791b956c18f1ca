"""Code for other operating systems, tested with mocked system interfaces."""

from __future__ import annotations

import ctypes
import errno
import struct
from collections.abc import Callable
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import psutil
import pytest
import trio
from ifaddr import IP, Adapter

from conformance.cli import main as suite
from conformance.mutants import _fork_server, trial_runs
from conformance.reach.process import START_SECONDS, DoorBroken, Process
from dsdpmodels import cores, memory
from dsdpsystem import _memory, _network, _processes, _processors, _windows
from reference_nodes.cli.diagnose import check_multicast
from reference_nodes.network.connect_errors import explain
from reference_nodes.network.interfaces import Interface, choose_interfaces, list_interfaces

GB = 1 << 30
MockPlatform = Callable[[ModuleType, str], None]


@pytest.fixture
def mock_platform(monkeypatch: pytest.MonkeyPatch) -> MockPlatform:
    """Have one module believe that it runs on another system."""
    return lambda module, system: monkeypatch.setattr(
        module, "sys", SimpleNamespace(platform=system, byteorder="little")
    )


@pytest.mark.parametrize(
    ("siblings", "capacities", "atoms", "usable", "physical", "fast"),
    [
        pytest.param("0-1 0-1 2,3 2,3", "", "", {0, 1, 2, 7}, 3, 3, id="two threads a core"),
        pytest.param("0-1 0-1 2-3 2-3 4 5 6 7", "", "4-6,7", range(8), 6, 2, id="Intel hybrid"),
        pytest.param("0-1 0-1 2-3 2-3 4 5 6 7", "", "4-7", {4, 5, 6}, 3, 3, id="bound to efficiency cores"),
        pytest.param("", "414 414 414 414 1024 1024 1024 1024", "", range(8), 8, 4, id="big.LITTLE"),
        pytest.param("", "325 325 325 325 869 869 869 1024", "", range(8), 8, 4, id="three sizes"),
        pytest.param("", "414 414 414 414 1024 1024 1024 1024", "", {0, 1}, 2, 2, id="bound to little cores"),
    ],
)
def test_threads_go_to_the_performance_cores_of_linux(
    tmp_path: Path, monkeypatch, siblings: str, capacities: str, atoms: str, usable, physical: int, fast: int
) -> None:
    files = {"cpu_atom/cpus": atoms} if atoms else {}
    for name, values in (("topology/thread_siblings_list", siblings), ("cpu_capacity", capacities)):
        files |= {f"system/cpu/cpu{number}/{name}": value for number, value in enumerate(values.split())}
    for name, value in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{value}\n")
    monkeypatch.setattr(_processors, "DEVICES", tmp_path)
    monkeypatch.setattr(_processors, "usable", lambda: frozenset(usable))
    monkeypatch.setattr(cores, "folders", lambda controller: [])
    monkeypatch.setattr(cores, "_performance_cores", cores._performance_cores.__wrapped__)
    monkeypatch.delenv("OMP_NUM_THREADS")
    assert (cores.physical_cores.__wrapped__(), cores.usual_threads()) == (physical, fast)


@pytest.mark.parametrize(
    ("levels", "fast"), [({"Performance": 8, "Efficiency": 2}, 8), ({"Super": 6, "Performance": 12}, 18), ({}, 6)]
)
def test_performance_cores_on_macos(
    mock_platform: MockPlatform, monkeypatch: pytest.MonkeyPatch, levels: dict[str, int], fast: int
) -> None:
    sysctls = {"hw.nperflevels": struct.pack("<i", len(levels))} if levels else {}
    for number, (name, count) in enumerate(levels.items()):
        sysctls[f"hw.perflevel{number}.name"] = name.encode() + b"\0"
        sysctls[f"hw.perflevel{number}.physicalcpu"] = struct.pack("<i", count)

    def sysctlbyname(name: bytes, value: Any, size: Any, *new: object) -> int:
        if name.decode() not in sysctls:
            return -1
        value.raw = sysctls[name.decode()]
        size._obj.value = len(sysctls[name.decode()])
        return 0

    mock_platform(_processors, "darwin")
    monkeypatch.setattr(ctypes, "CDLL", lambda name: SimpleNamespace(sysctlbyname=sysctlbyname))
    monkeypatch.setattr(psutil, "cpu_count", lambda logical: 6)
    assert _processors.performance_cores(frozenset(range(18))) == fast


def test_performance_cores_on_windows(mock_platform: MockPlatform, monkeypatch: pytest.MonkeyPatch) -> None:
    records = b"".join(struct.pack("<IIBB38x", 0, 48, kind, kind) for kind in [1] * 6 + [0] * 8)
    mock_platform(_processors, "win32")
    monkeypatch.setattr(_windows, "core_records", lambda: records, raising=False)
    assert [_processors.performance_cores(frozenset(range(count))) for count in (20, 4)] == [6, 4]


@pytest.mark.parametrize(("system", "reachable"), [("linux", 6), ("darwin", 16), ("win32", 16)])
def test_free_memory_comes_from_the_system(
    mock_platform: MockPlatform, monkeypatch, system: str, reachable: int
) -> None:
    mock_platform(_memory, system)
    monkeypatch.setattr(memory, "folders", lambda controller: [])
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=16 * GB, available=5 * GB))
    monkeypatch.setattr(psutil, "swap_memory", lambda: SimpleNamespace(free=GB))
    assert (memory.free_bytes(), memory.reachable_bytes()) == (5 * GB, reachable * GB)


def test_macos_may_deny_the_full_memory_figures(mock_platform: MockPlatform, monkeypatch: pytest.MonkeyPatch) -> None:
    def denied(process):
        raise psutil.AccessDenied

    mock_platform(_memory, "darwin")
    monkeypatch.setattr(psutil.Process, "memory_full_info", denied)
    monkeypatch.setattr(psutil.Process, "memory_info", lambda process: SimpleNamespace(rss=GB))
    assert _memory.private_resident_bytes() == GB


def test_adapters_of_windows(mock_platform: MockPlatform, monkeypatch: pytest.MonkeyPatch) -> None:
    described = {
        "Wi-Fi": "Intel(R) Wi-Fi 6 AX201 160MHz",
        "Ethernet": "Realtek PCIe GbE Family Controller",
        "vEthernet (WSL (Hyper-V firewall))": "Hyper-V Virtual Ethernet Adapter",
        "vEthernet (Default Switch)": "Hyper-V Virtual Ethernet Adapter #2",
        "vEthernet (Office)": "Hyper-V Virtual Ethernet Adapter #3",
        "Ethernet 2": "VirtualBox Host-Only Ethernet Adapter",
        "home": "WireGuard Tunnel",
        "LAN-Verbindung* 1": "Microsoft Wi-Fi Direct Virtual Adapter",
    }
    adapters = [
        Adapter("{GUID}", description, [IP(f"10.0.{index}.2", 24, name), IP(("fe80::1", 0, index), 64, name)], index)
        for index, (name, description) in enumerate(described.items(), 1)
    ]
    mock_platform(_network, "win32")
    states = {name: SimpleNamespace(isup=name != "Ethernet") for name in described}
    monkeypatch.setattr(psutil, "net_if_stats", lambda: states)
    machine = list_interfaces(adapters)
    assert [each.name for each in choose_interfaces((), machine)] == ["Wi-Fi", "vEthernet (Office)"]
    (named,) = choose_interfaces([described["Wi-Fi"]], machine)
    assert (named.name, named.ipv6) == ("Wi-Fi", ("fe80::1%1",))


def test_a_backslash_is_no_escape_on_windows(mock_platform: MockPlatform) -> None:
    assert _processes.split(r"a\ b 'c\d'") == ["a b", r"c\d"]
    mock_platform(_processes, "win32")
    typed = r""""C:\Program Files\node.exe" \\nas\share\testee.mjs 'D:\a b\'"""
    assert _processes.split(typed) == [r"C:\Program Files\node.exe", r"\\nas\share\testee.mjs", "D:\\a b\\"]


@pytest.mark.parametrize("system", ["darwin", "linux"])
def test_macos_gets_a_local_network_permission_hint(mock_platform: MockPlatform, system: str) -> None:
    mock_platform(_network, system)
    unreachable = explain("192.168.1.5:7171", OSError(errno.EHOSTUNREACH, "No route to host"))
    silent = trio.run(lambda: check_multicast(Interface("lo", 1, ("127.0.0.1",), ()), seconds=0))
    assert silent.code == "multicast-silent" and "no route to host" in unreachable.text
    assert {"Local Network" in each.advice for each in (unreachable, silent)} == {system == "darwin"}


@pytest.mark.parametrize(("patience", "factor"), [("3", 3), ("0.1", 1)])
def test_timeout_factor_applies_to_startup(monkeypatch: pytest.MonkeyPatch, patience: str, factor: int) -> None:
    given = []

    def ask(process: Process, request: dict[str, Any], seconds: float) -> None:
        given.append(seconds)
        raise DoorBroken("it is silent")

    monkeypatch.setattr(Process, "ask", ask)
    assert suite(["run", "--exec", "testee", "--case", "frame/one", "--patience", patience]) == 2
    assert given == [factor * START_SECONDS]


@pytest.mark.slow
def test_mutants_start_where_nothing_is_forked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_fork_server, "CAN_FORK", False)
    monkeypatch.setattr(_fork_server, "_server", None)
    probe = trial_runs.PROBES["verifier"]
    answer = trial_runs.carry_out(trial_runs.Order("none", "verifier", (), (), (probe,), 1, 3.0, 1))
    assert answer.verdicts == {probe: "PASS"}, answer
