"""Quantize weights to GGUF types with llama.cpp itself, because the Python package `gguf` lacks the K-quants."""

from __future__ import annotations

import ctypes
from typing import TYPE_CHECKING

import numpy as np

from .library import load_library

if TYPE_CHECKING:
    from gguf import GGMLQuantizationType


def quantise(weight: np.ndarray, kind: GGMLQuantizationType) -> np.ndarray:
    """Quantize float32 [..., columns] to uint8 [..., bytes], for `GGUFWriter.add_tensor` with `raw_dtype=kind`.

    Raises LibraryError, or ValueError if the columns are not a multiple of the type's block size.
    """
    from gguf import GGML_QUANT_SIZES

    block, size = GGML_QUANT_SIZES[kind]
    columns = weight.shape[-1]
    if columns % block:
        raise ValueError(f"cannot quantize a matrix of {columns} columns: {kind.name} takes multiples of {block}")
    library = load_library()
    library.ggml_quantize_chunk.restype = ctypes.c_size_t
    library.ggml_quantize_chunk.argtypes = [
        ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int64, ctypes.c_int64, ctypes.c_int64, ctypes.c_void_p,
    ]  # fmt: skip
    source = np.ascontiguousarray(weight, np.float32)
    out = np.empty((*weight.shape[:-1], columns // block * size), np.uint8)
    rows = weight.size // columns
    written = library.ggml_quantize_chunk(int(kind), source.ctypes.data, out.ctypes.data, 0, rows, columns, None)
    assert written == out.nbytes, f"{written} bytes of {kind.name}, not {out.nbytes}"
    return out
