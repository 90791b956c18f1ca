"""Inputs for the image benchmark: drawn pictures, and a SmolVLM folder's encoder as an mmproj file."""

from __future__ import annotations

import io
import random
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import gguf
import numpy as np
from PIL import Image, ImageDraw

from dsdplab.bench._gguf_writer import prefixed, write_file
from dsdpmodels.files._encoder_names import VISION_TENSOR
from dsdpmodels.files.hf_weights import weight_files
from dsdpmodels.files.safetensors_files import from_bf16, read_json, read_safetensors

COLORS = ("red", "green", "blue", "orange", "purple", "black", "yellow")
SIGNS = ("Open until 9", "Gate 42", "Fresh bread", "No parking", "Meeting at noon")


def draw_picture(seed: int, size: tuple[int, int] = (1024, 1024)) -> bytes:
    """Return a JPEG file with a few shapes and a caption."""
    rng = random.Random(seed)
    picture = Image.new("RGB", size, rng.choice(("white", "lightblue", "beige")))
    draw = ImageDraw.Draw(picture)
    unit = max(2, min(size) // 8)
    for color in rng.sample(COLORS, 4):
        circle = rng.uniform(0.1, 0.9) * size[0], rng.uniform(0.35, 0.9) * size[1], unit
        draw.regular_polygon(circle, rng.choice((3, 4, 60)), fill=color)
    draw.text((unit // 2, unit // 2), rng.choice(SIGNS), "black", font_size=0.8 * unit)
    file = io.BytesIO()
    picture.save(file, "JPEG", quality=90)
    return file.getvalue()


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
