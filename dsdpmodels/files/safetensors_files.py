"""Read and write single model files: JSON objects, and safetensors as numpy arrays, without torch or pickle."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from dsdpmodels.base import UnsupportedModel, unreadable
from dsdpmodels.disk import from_json
from dsdpmodels.files._text import read_text


def bf16_bits(array: np.ndarray) -> np.ndarray:
    """Round floats to the nearest bfloat16 (ties to even), as uint16 bits."""
    bits = np.ascontiguousarray(array, np.float32).view(np.uint32)
    rounded = bits >> 16  # The other steps work in place, because temporary arrays cost more than the arithmetic.
    rounded &= 1
    rounded += 0x7FFF
    rounded += bits
    rounded >>= 16
    return rounded.astype(np.uint16)


def from_bf16(bits: np.ndarray) -> np.ndarray:
    """Convert bfloat16 bits (uint16) to float32."""
    return (bits.astype(np.uint32) << 16).view(np.float32)


class Rounded:
    """A view of a float tensor as bfloat16 bits. Rows are rounded when they are read."""

    dtype = np.dtype(np.uint16)

    def __init__(self, floats: np.ndarray) -> None:
        self.stored, self.shape = floats, floats.shape

    def __getitem__(self, rows: slice | np.ndarray) -> np.ndarray:
        return bf16_bits(self.stored[rows])

    def __array__(self, dtype: None = None, copy: bool | None = None) -> np.ndarray:
        return bf16_bits(self.stored)


def read_json(path: Path) -> dict[str, Any]:
    """Return the JSON object in `path`. Raises UnsupportedModel if there is none, ModelError if it is unreadable."""
    try:
        value = from_json(read_text(path))
    except (OSError, ValueError, MemoryError) as error:
        raise unreadable(path, "readable as JSON", error) from error
    if not isinstance(value, dict):
        raise UnsupportedModel(f"{path}: holds {type(value).__name__}, expected a JSON object")
    return value


_TYPES = {
    "BF16": np.uint16, "F16": np.float16, "F32": np.float32, "F64": np.float64, "I32": np.int32, "I64": np.int64,
    "U8": np.uint8,
}  # fmt: skip
_SKIPPED_TYPES = ("BOOL", "U8", "I8", "I16", "U16", "U32", "U64")
"""Data types that never hold weights, only masks and counters in older checkpoints. Such tensors are skipped."""
MXFP4_PARTS = ("_blocks", "_scales")
"""Name endings of the U8 tensors that hold MXFP4 weights, which are not skipped."""
SAFETENSORS = "a readable safetensors file"
_POINTER = b"version https://git-lfs"


def _header(path: Path) -> tuple[dict[str, Any], int]:
    """Return (entries by name, byte offset of the data). Raises ValueError and OSError."""
    size = path.stat().st_size
    with path.open("rb") as file:
        begin = file.read(len(_POINTER))
        if begin == _POINTER:
            raise ValueError("the file is a Git LFS pointer; run `git lfs pull`")
        length = int.from_bytes(begin[:8], "little")
        if size < 8 or length > min(size - 8, 100_000_000):
            raise ValueError("the header runs past the end of the file")
        file.seek(8)
        header = from_json(file.read(length))
    if not isinstance(header, dict):
        raise ValueError("the safetensors header is not a JSON object")
    header.pop("__metadata__", None)
    return header, 8 + length


def tensor_types(path: Path) -> dict[str, tuple[str, int]]:
    """Return (data type, element count) by tensor name, with types such as BF16, F32 or BOOL. Reads only the header.

    Raises UnsupportedModel.
    """
    try:
        return {name: (str(entry["dtype"]), math.prod(entry["shape"])) for name, entry in _header(path)[0].items()}
    except (OSError, ValueError, KeyError, TypeError, MemoryError) as error:
        raise unreadable(path, SAFETENSORS, error) from error


def tensor_places(path: Path) -> dict[str, tuple[int, int]]:
    """Return each tensor's (start, end) byte offsets in the file. Reads only the header. Raises UnsupportedModel."""
    try:
        header, start = _header(path)
        offsets = {name: entry["data_offsets"] for name, entry in header.items()}
        places = {name: (start + int(begin), start + int(end)) for name, (begin, end) in offsets.items()}
        if any(not start <= begin <= end <= path.stat().st_size for begin, end in places.values()):
            raise ValueError("a tensor lies outside the file (truncated download?)")
    except (OSError, ValueError, KeyError, TypeError, MemoryError) as error:
        raise unreadable(path, SAFETENSORS, error) from error
    return places


def read_tensors(path: Path) -> dict[str, np.ndarray]:
    """Return all tensors of a file, memory-mapped and in their stored types; bfloat16 as bits (uint16).

    Raises UnsupportedModel for a broken file, and for floats of a type that numpy does not have.
    """
    try:
        header, start = _header(path)
        size = path.stat().st_size
        data = np.memmap(path, np.uint8, "r", offset=start) if size > start else np.empty(0, np.uint8)
        tensors = {}
        for name, entry in header.items():
            begin, end = entry["data_offsets"]
            if entry["dtype"] in _SKIPPED_TYPES and not (entry["dtype"] == "U8" and name.endswith(MXFP4_PARTS)):
                continue
            if entry["dtype"] not in _TYPES:
                raise ValueError(f"tensor {name} has dtype {entry['dtype']}; supported types are {', '.join(_TYPES)}")
            if not 0 <= begin <= end <= data.size:
                raise ValueError(f"tensor {name} lies outside the file (truncated download?)")
            tensors[name] = data[begin:end].view(_TYPES[entry["dtype"]]).reshape(entry["shape"])
    except (OSError, ValueError, KeyError, TypeError, AttributeError, MemoryError) as error:
        raise unreadable(path, SAFETENSORS, error) from error
    return tensors


def read_safetensors(path: Path) -> dict[str, np.ndarray]:
    """Like `read_tensors`, but round all floats to bfloat16 bits (uint16)."""
    return {name: bf16_bits(value) if value.dtype.kind == "f" else value for name, value in read_tensors(path).items()}


def write_safetensors(path: Path, tensors: Mapping[str, np.ndarray]) -> None:
    """Write tensors (uint16: bfloat16 bits; int32) as one safetensors file."""
    names = {np.dtype(np.uint16): "BF16", np.dtype(np.int32): "I32"}
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    offset = 0
    for name, tensor in tensors.items():
        end = offset + tensor.nbytes
        header[name] = {
            "dtype": names[tensor.dtype],
            "shape": list(tensor.shape),
            "data_offsets": [offset, end],
        }
        offset = end
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with path.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for tensor in tensors.values():
            file.write(np.ascontiguousarray(tensor).data)
