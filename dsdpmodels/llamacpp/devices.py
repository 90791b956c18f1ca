"""Choose the llama.cpp device that holds the layers. Tested only on software Vulkan, never on a real GPU."""

from __future__ import annotations

import ctypes
from dataclasses import dataclass

from .library import LibraryError, library_version

_GPU, _INTEGRATED_GPU = 1, 2  # values of ggml_backend_dev_type
_METAL = ("Metal", "MTL")


@dataclass(frozen=True, slots=True)
class Device:
    """A GPU, or the CPU."""

    handle: int | None
    """The ggml_backend_dev_t, or None for the CPU."""
    name: str
    shared: bool = False
    """Whether the device uses system memory."""


PROCESSOR = Device(None, "CPU")


def choose_device(library: ctypes.CDLL, wanted: str) -> Device:
    """Return the device that `wanted` (see `Compute.device`) selects. Raises LibraryError if there is no such device.

    "cuda" means any non-Apple GPU. "auto" means the first GPU, preferring a discrete one to an integrated one.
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
    seen = ", ".join(device.name for device in found) or "CPUs only"
    raise LibraryError(
        f"{library_version()} has no device {wanted!r}; it was built for {seen}. "
        "Choose another --device, or install a build "
        "for that GPU (see `dsdp doctor`)"
    )


def free_bytes_of(library: ctypes.CDLL, device: Device) -> int:
    """Return a GPU's free memory in bytes, as reported by its driver."""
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
