"""Windows API calls that neither Python nor psutil wraps. The module can be imported on any system."""

from __future__ import annotations

import ctypes
import struct
import sys
from collections.abc import Iterator
from functools import cache
from typing import Any

RELATION_PROCESSOR_CORE = 0
FSCTL_SET_SPARSE = 0x900C4
ENABLE_VIRTUAL_TERMINAL_PROCESSING = 0x4
JOB_OBJECT_EXTENDED_LIMIT_INFORMATION = 9
JOB_OBJECT_LIMIT_PROCESS_MEMORY = 0x100
JOB_LIMITS = struct.Struct("<16xI92xQ24x")
"""64-bit layout of JOBOBJECT_EXTENDED_LIMIT_INFORMATION. Only LimitFlags and ProcessMemoryLimit are set."""
CORE = struct.Struct("<4xIxB")
"""The beginning of a core's SYSTEM_LOGICAL_PROCESSOR_INFORMATION_EX: Size and EfficiencyClass."""
FILE_BASIC_INFO = 0
FILE_TIMES = struct.Struct("<24xq8x")
"""Layout of FILE_BASIC_INFO. Only ChangeTime is read."""
THIS_PROCESS = ctypes.c_void_p(-1)

if sys.platform == "win32":
    import msvcrt

    @cache
    def _kernel() -> Any:
        kernel = ctypes.WinDLL("kernel32")
        kernel.CreateJobObjectW.restype = ctypes.c_void_p
        return kernel

    def _handle(descriptor: int) -> ctypes.c_void_p:
        return ctypes.c_void_p(msvcrt.get_osfhandle(descriptor))

    def core_records() -> bytes:
        """Return one record per physical core, for :func:`core_classes`, or empty bytes if the call fails."""
        query, size = _kernel().GetLogicalProcessorInformationEx, ctypes.c_uint32()
        query(RELATION_PROCESSOR_CORE, None, ctypes.byref(size))
        records = ctypes.create_string_buffer(size.value)
        return records.raw[: size.value] if query(RELATION_PROCESSOR_CORE, records, ctypes.byref(size)) else b""

    def make_sparse(descriptor: int) -> bool:
        """Mark a file as sparse. Return False if its file system, such as FAT, does not support that."""
        size = ctypes.byref(ctypes.c_uint32())
        return bool(_kernel().DeviceIoControl(_handle(descriptor), FSCTL_SET_SPARSE, None, 0, None, 0, size, None))

    def change_time(descriptor: int) -> int:
        """Return the time of the last change to a file or its attributes, in Windows units, or 0 on failure."""
        times = ctypes.create_string_buffer(FILE_TIMES.size)
        _kernel().GetFileInformationByHandleEx(_handle(descriptor), FILE_BASIC_INFO, times, len(times))
        return FILE_TIMES.unpack(times.raw)[0]

    def obey_escapes(descriptor: int) -> None:
        """Make a console interpret ANSI escape sequences instead of printing them."""
        mode = ctypes.c_uint32()
        if _kernel().GetConsoleMode(_handle(descriptor), ctypes.byref(mode)):
            _kernel().SetConsoleMode(_handle(descriptor), mode.value | ENABLE_VIRTUAL_TERMINAL_PROCESSING)

    def cap_memory(max_bytes: int) -> bool:
        """Limit this process's committed memory to ``max_bytes`` bytes with a job object. Return False on failure."""
        job = ctypes.c_void_p(_kernel().CreateJobObjectW(None, None))
        limits = JOB_LIMITS.pack(JOB_OBJECT_LIMIT_PROCESS_MEMORY, max_bytes)
        return bool(
            _kernel().SetInformationJobObject(job, JOB_OBJECT_EXTENDED_LIMIT_INFORMATION, limits, len(limits))
            and _kernel().AssignProcessToJobObject(job, THIS_PROCESS)
        )


def core_classes(records: bytes) -> Iterator[int]:
    """Yield the efficiency class of each core. Higher classes are faster."""
    at = 0
    while at < len(records):
        size, efficiency = CORE.unpack_from(records, at)
        yield efficiency
        at += size
