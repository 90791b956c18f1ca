"""Switch a context's CPU backend to ggml's reference kernels, so that a single row needs no padding.

In a cache of over 256 positions, the threads split a single row's attention by position, which changes its bits. The
reference kernel splits by head, as larger batches do. Padding to two rows avoids the split too, but takes half as long
again. llama.h does not expose a context's backends, so they are reached through a mangled C++ name.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable
from functools import partial

from dsdpmodels.compute import OWN_BUILD

from .structs import BOOL, INT, POINTER

GET_SCHEDULER_SYMBOL = "_ZNK13llama_context9get_schedEv"
_SIGNATURES = {
    GET_SCHEDULER_SYMBOL: (POINTER, POINTER),
    "ggml_backend_sched_get_n_backends": (INT, POINTER),
    "ggml_backend_sched_get_backend": (POINTER, POINTER, INT),
    "ggml_backend_cpu_set_use_ref": (None, POINTER, BOOL),
}


def has_reference_kernels(library: ctypes.CDLL) -> bool:
    """Return whether the switch is available, and if so declare its functions.

    Only the pinned build qualifies, because the probe's cache is too short to test another build's split.
    """
    if os.environ.get(OWN_BUILD) or not all(hasattr(library, name) for name in _SIGNATURES):
        return False
    for name, (result, *arguments) in _SIGNATURES.items():
        function = getattr(library, name)
        function.restype = result
        function.argtypes = arguments
    return True


def reference_switch(library: ctypes.CDLL, context: int) -> Callable[[bool], None]:
    """Return a function that turns the reference kernels on or off. It is valid as long as the handle `context`."""
    scheduler = getattr(library, GET_SCHEDULER_SYMBOL)(context)
    last = library.ggml_backend_sched_get_n_backends(scheduler) - 1  # ggml requires the CPU backend to be last
    return partial(library.ggml_backend_cpu_set_use_ref, library.ggml_backend_sched_get_backend(scheduler, last))
