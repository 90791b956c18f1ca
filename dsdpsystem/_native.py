"""System queries for JIT-compiled code and native libraries."""

from __future__ import annotations

import ctypes
import os
import platform
import sys

_BY_ADDRESS = 6  # GET_MODULE_HANDLE_EX_FLAG_FROM_ADDRESS | GET_MODULE_HANDLE_EX_FLAG_UNCHANGED_REFCOUNT
_MFD_CLOEXEC = 1
_ARM = (("dotprod", 16, 20), ("i8mm", 26, 13))  # (LLVM feature, getauxval key AT_HWCAP or AT_HWCAP2, bit)


class _DlInfo(ctypes.Structure):
    """Dl_info."""

    _fields_ = [("file", ctypes.c_char_p), ("others", ctypes.c_void_p * 3)]


def file_at(address: int | None) -> str:
    """Return the path of the shared library loaded at ``address``, or an empty string if there is none."""
    if sys.platform == "win32":
        system, module, name = ctypes.WinDLL("kernel32"), ctypes.c_void_p(), ctypes.create_unicode_buffer(1 << 15)
        if system.GetModuleHandleExW(_BY_ADDRESS, ctypes.c_void_p(address), ctypes.byref(module)):
            system.GetModuleFileNameW(module, name, len(name))
        return name.value
    found = _DlInfo()
    return os.fsdecode(found.file) if ctypes.CDLL(None).dladdr(ctypes.c_void_p(address), ctypes.byref(found)) else ""


def yield_address() -> int:
    """Return the address of the system function that yields the CPU to another thread."""
    if sys.platform == "win32":
        function = ctypes.WinDLL("kernel32").SwitchToThread
    else:
        function = ctypes.CDLL(None).sched_yield
    return ctypes.cast(function, ctypes.c_void_p).value or 0


def memory_file(name: str) -> int:
    """Return the descriptor of a new file in memory. Linux only. Raises OSError.

    Portable builds of Python, such as uv's, lack `os.memfd_create`.
    """
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def arm_extensions() -> list[str]:
    """Return the LLVM names of the CPU's int8 multiplication extensions. Empty except on Linux on AArch64."""
    if sys.platform != "linux" or platform.machine() != "aarch64":
        return []
    return [name for name, word, bit in _ARM if ctypes.CDLL(None).getauxval(word) >> bit & 1]
