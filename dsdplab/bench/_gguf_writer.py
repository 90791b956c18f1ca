"""The steps that all generated GGUF files share, in benchmarks and tests."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from gguf import GGUFWriter


def add_keys(writer: GGUFWriter, keys: Mapping[str, Any], prefix: str = "") -> None:
    """Add metadata with the types of llama.cpp's converter. NumPy values keep their type, and None is left out."""
    from gguf import GGUFValueType as Type

    types = {bool: Type.BOOL, int: Type.UINT32, float: Type.FLOAT32, str: Type.STRING}
    for key, value in keys.items():
        name = prefix + key
        if isinstance(value, np.ndarray):
            writer.add_key_value(name, value.tolist(), Type.ARRAY, Type[value.dtype.name.upper()])
        elif isinstance(value, np.generic):
            writer.add_key_value(name, value.item(), Type[value.dtype.name.upper()])
        elif type(value) in types:
            writer.add_key_value(name, value, types[type(value)])
        elif value is not None:
            writer.add_array(name, list(value))


def finish(writer: GGUFWriter) -> Path:
    """Write everything that was added, and return the file's path."""
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    assert writer.path is not None
    return writer.path
