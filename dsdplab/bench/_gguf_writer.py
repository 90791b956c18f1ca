"""The one writer of generated GGUF and mmproj files, for benchmarks and tests."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from dsdpmodels.files._companion_names import VISION_TENSOR
from dsdpmodels.files.hf_weights import weight_files
from dsdpmodels.files.safetensors_files import from_bf16, read_json, read_safetensors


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


def export_projector(folder: Path, path: Path, longest_edge: int = 2048) -> None:
    """Write a SmolVLM folder's encoder in F16. Pictures are scaled to `longest_edge` pixels, and then tiled."""
    config = read_json(folder / "config.json")
    tower = config["vision_config"]
    tensors = {
        name: from_bf16(bits)
        for file in weight_files(folder)
        for name, bits in read_safetensors(file).items()
        if VISION_TENSOR.match(name)
    }
    sizes = {"projector.scale_factor": config["scale_factor"], "projection_dim": config["text_config"]["hidden_size"]}
    write_projector(path, "idefics3", tower, tensors, sizes | {"preproc_image_size": longest_edge})


def write_projector(
    path: Path, kind: str, tower: Mapping[str, Any], tensors: Mapping[str, np.ndarray], sizes: Mapping[str, int]
) -> None:
    """Write an mmproj file. `tower`: the vision configuration. `tensors`: float32, by Hugging Face or GGUF name."""
    import gguf

    layers = tower.get("num_hidden_layers", 12)
    vision = {
        "block_count": layers,
        "image_size": tower["image_size"],
        "patch_size": tower["patch_size"],
        "embedding_length": tower.get("hidden_size", 1152),
        "feed_forward_length": tower.get("intermediate_size", 3072),
        "attention.head_count": tower.get("num_attention_heads", 16),
        "attention.layer_norm_epsilon": 1e-6,
        "image_mean": [tower.get("image_mean", 0.5)] * 3,
        "image_std": [tower.get("image_std", 0.5)] * 3,
        **sizes,
    }
    keys = {f"vision.{key}": value for key, value in vision.items()}
    keys |= {"projector_type": kind, "has_vision_encoder": True, "use_gelu": True}
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.MMPROJ, layers)
    converted = {}
    for name, tensor in tensors.items():
        name = names.get_name(name, (".weight", ".bias")) or name
        half = tensor.ndim == 2 and "embd" not in name
        converted[name] = np.ascontiguousarray(tensor, np.float16 if half else np.float32)
    write_file(path, prefixed("clip", keys), converted)
