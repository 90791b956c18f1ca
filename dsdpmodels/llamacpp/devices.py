"""Which of the library's devices holds the layers. Run on Vulkan in software only, never on a real GPU."""

from __future__ import annotations

import ctypes
from dataclasses import dataclass

from .library import LibraryError, about

_GPU, _INTEGRATED_GPU = 1, 2  # of ggml_backend_dev_type
_METAL = ("Metal", "MTL")


@dataclass(frozen=True, slots=True)
class Device:
    """A GPU, or the processor."""

    handle: int | None
    """ggml_backend_dev_t; None: the processor"""
    name: str
    shared: bool = False
    """its memory is the machine's"""


PROCESSOR = Device(None, "CPU")


def choose_device(library: ctypes.CDLL, wanted: str) -> Device:
    """The device that `wanted` (see `Compute.device`) means; "cuda" is any GPU but Apple's, "auto" the first GPU, one
    with memory of its own before an integrated one.

    Raises LibraryError where the library has no such device.
    """
    if wanted == "cpu":
        return PROCESSOR
    found = _gpus(library)
    if wanted == "auto":
        return min(found, key=lambda device: device.shared, default=PROCESSOR)
    family, _, number = wanted.partition(":")
    fitting = [device for device in found if device.name.startswith(_METAL) == (family == "mps")]
    if int(number or 0) < len(fitting):
        return fitting[int(number or 0)]
    seen = ", ".join(device.name for device in found) or "processors only"
    raise LibraryError(
        f"{about()} has no device {wanted!r}; it was built for {seen}. Choose another --device, or install a build of "
        "it for that GPU: `dsdp doctor` says how"
    )


def free_bytes_of(library: ctypes.CDLL, device: Device) -> int:
    """Of a GPU's memory, as its driver says."""
    free, total = ctypes.c_size_t(), ctypes.c_size_t()
    library.ggml_backend_dev_memory(device.handle, ctypes.byref(free), ctypes.byref(total))
    return free.value


def _gpus(library: ctypes.CDLL) -> list[Device]:
    found = []
    for number in range(library.ggml_backend_dev_count()):
        handle = library.ggml_backend_dev_get(number)
        if (kind := library.ggml_backend_dev_type(handle)) in (_GPU, _INTEGRATED_GPU):
            words = library.ggml_backend_dev_name(handle), library.ggml_backend_dev_description(handle)
            name = b" ".join(words).decode(errors="replace")
            found.append(Device(handle, name, kind == _INTEGRATED_GPU or name.startswith(_METAL)))
    return found
