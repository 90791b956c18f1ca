"""The one writer of generated GGUF files, for benchmarks and tests."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np


def prefixed(architecture: str, keys: Mapping[str, Any]) -> dict[str, Any]:
    """Return an architecture's keys under their full names, and the key that names it."""
    return {"general.architecture": architecture} | {f"{architecture}.{key}": value for key, value in keys.items()}


def quantize(value: np.ndarray, kind: str) -> np.ndarray:
    """Convert floats [..., columns] to bytes of the ggml type `kind`. Raises LibraryError without llama.cpp."""
    from gguf import GGMLQuantizationType

    from dsdpmodels.llamacpp.quantise import quantise

    return quantise(value, GGMLQuantizationType[kind])


def write_file(
    path: Path, keys: Mapping[str, Any], tensors: Mapping[str, np.ndarray], types: Mapping[str, str] | None = None
) -> Path:
    """Write a GGUF file, and return its path.

    Keys get the types of llama.cpp's converter. NumPy values keep their type, and None is left out.
    A tensor in `types` is quantized to that type if it is float32, and must otherwise be encoded already.
    """
    from gguf import GGMLQuantizationType, GGUFWriter
    from gguf import GGUFValueType as Type

    writer = GGUFWriter(path, keys["general.architecture"])
    scalars = {bool: Type.BOOL, int: Type.UINT32, float: Type.FLOAT32, str: Type.STRING}
    for name, value in {**keys, "general.architecture": None}.items():
        if isinstance(value, np.ndarray):
            writer.add_key_value(name, value.tolist(), Type.ARRAY, Type[value.dtype.name.upper()])
        elif isinstance(value, np.generic):
            writer.add_key_value(name, value.item(), Type[value.dtype.name.upper()])
        elif type(value) in scalars:
            writer.add_key_value(name, value, scalars[type(value)])
        elif value is not None:
            writer.add_array(name, list(value))
    for name, tensor in tensors.items():
        kind = (types or {}).get(name)
        if kind and kind != "F32" and tensor.dtype == np.float32:
            tensor = quantize(tensor, kind)
        writer.add_tensor(name, tensor, raw_dtype=GGMLQuantizationType[kind] if kind else None)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path
