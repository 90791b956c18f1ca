"""The GPUs of this machine, as its system tells them: no engine and no driver's library is loaded."""

from __future__ import annotations

import contextlib
import platform
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

MAKERS = {"10de": "NVIDIA", "1002": "AMD", "8086": "Intel"}
"""By their PCI numbers. Others make the screens of servers and of virtual machines, which compute nothing."""
DRM = Path("/sys/class/drm")
PCI_NAMES = ("/usr/share/misc/pci.ids", "/usr/share/hwdata/pci.ids")
ADAPTERS = r"SYSTEM\CurrentControlSet\Control\Class\{4d36e968-e325-11ce-bfc1-08002be10318}"
"""Windows' key of display adapters."""
SECONDS = 3.0
"""For a program of the system. NVIDIA's takes about one where it has to wake the card."""


@dataclass(frozen=True, slots=True)
class Gpu:
    """One that the system knows."""

    name: str
    memory: int | None = None
    """bytes; None: not told"""
    cuda: bool = False
    """NVIDIA's own driver runs it"""

    def __str__(self) -> str:
        return self.name if not self.memory else f"{self.name} ({self.memory / 2**30:.3g} GB)"  # as cards are sold


@cache
def found_gpus() -> tuple[Gpu, ...]:
    """Those with the most memory first. What cannot be read is left out."""
    if sys.platform == "darwin":
        return tuple(_of_apple())
    found = list(_of_nvidia())
    others = *_in_registry(), *_in_sysfs()
    found += [gpu for gpu in others if not (found and gpu.name.startswith("NVIDIA"))]
    return tuple(sorted(found, key=lambda gpu: -(gpu.memory or 0)))


def _said_by(*command: str) -> list[str]:
    """Its lines; none where it is missing or fails."""
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=SECONDS, check=True)
    except (OSError, subprocess.SubprocessError):
        return []
    return done.stdout.decode(errors="replace").splitlines()


def _of_nvidia() -> Iterator[Gpu]:
    """Its driver's program answers in containers and under WSL too."""
    for line in _said_by("nvidia-smi", "--query-gpu=name,memory.total", "--format=csv,noheader,nounits"):
        name, _, mebibytes = line.rpartition(", ")
        if name:
            yield Gpu(name, int(mebibytes) << 20 if mebibytes.isdecimal() else None, cuda=True)


def _of_apple() -> Iterator[Gpu]:
    """Each of Apple's processors has one, which shares the machine's memory."""
    if platform.machine() == "arm64":
        name, memory, *_ = *_said_by("/usr/sbin/sysctl", "-n", "machdep.cpu.brand_string", "hw.memsize"), "", ""
        yield Gpu(name or "Apple silicon", int(memory) if memory.isdecimal() else None)


def _in_sysfs() -> Iterator[Gpu]:
    for device in sorted(DRM.glob("renderD*/device")):
        vendor, number = (_text(device / name).removeprefix("0x") for name in ("vendor", "device"))
        if vendor in MAKERS:
            memory = _text(device / "mem_info_vram_total")
            yield Gpu(f"{MAKERS[vendor]} {_pci_name(vendor, number)}", int(memory) if memory.isdecimal() else None)


def _pci_name(vendor: str, number: str) -> str:
    """A line of the list is like "744c  Navi 31 [Radeon RX 7900 XTX]", below that of its maker."""
    line = rf"^{vendor} .*\n(?:[\t#].*\n)*?\t{re.escape(number)} +(?:.*\[)?([^\]\n]+)"
    return next((found[1] for file in PCI_NAMES if (found := re.search(line, _text(Path(file)), re.M))), "GPU")


def _text(file: Path) -> str:
    try:
        return file.read_text("utf-8", "replace").strip()
    except OSError:
        return ""


def _in_registry() -> Iterator[Gpu]:
    if sys.platform != "win32":
        return
    import winreg

    for number in range(32):  # adapters that were taken out leave gaps
        with contextlib.suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, rf"{ADAPTERS}\{number:04}") as key:
            told = dict(winreg.EnumValue(key, at)[:2] for at in range(winreg.QueryInfoKey(key)[1]))
            if any(f"ven_{vendor}" in str(told.get("MatchingDeviceId")).lower() for vendor in MAKERS):
                memory = told.get("HardwareInformation.qwMemorySize")
                yield Gpu(str(told.get("DriverDesc", "GPU")), memory if isinstance(memory, int) else None)
