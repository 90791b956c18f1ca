"""Convert weights to and from GGUF types with llama.cpp itself, because the Python package `gguf` lacks some."""

from __future__ import annotations

import ctypes
from typing import TYPE_CHECKING

import numpy as np

from .library import load_library

if TYPE_CHECKING:
    from gguf import GGMLQuantizationType


class _TypeTraits(ctypes.Structure):
    """The beginning of ggml_type_traits."""

    _fields_ = (
        ("name", ctypes.c_char_p), ("block_sizes", ctypes.c_int64 * 2), ("type_size", ctypes.c_size_t),
        ("is_quantized", ctypes.c_bool),
        ("to_float", ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int64)),
    )  # fmt: skip


def dequantize(rows: np.ndarray, kind: int, columns: int) -> np.ndarray:
    """Convert rows of the ggml type `kind`, as a file stores them, to float32 [rows, columns]. Raises LibraryError."""
    traits = ctypes.CFUNCTYPE(ctypes.POINTER(_TypeTraits), ctypes.c_int)(("ggml_get_type_traits", load_library()))
    to_float = traits(kind).contents.to_float
    if not to_float:  # F32 has none.
        return rows.astype(np.float32)
    source, out = np.ascontiguousarray(rows), np.empty((len(rows), columns), np.float32)
    to_float(source.ctypes.data, out.ctypes.data, out.size)
    return out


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
