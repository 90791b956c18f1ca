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

from dsdplab.bench._gguf_writer import finish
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
    writer = gguf.GGUFWriter(path, "clip")
    writer.add_clip_projector_type(kind)
    writer.add_clip_has_vision_encoder(True)
    writer.add_vision_use_gelu(True)
    writer.add_vision_block_count(layers)
    writer.add_vision_image_size(tower["image_size"])
    writer.add_vision_patch_size(tower["patch_size"])
    writer.add_vision_embedding_length(tower.get("hidden_size", 1152))
    writer.add_vision_feed_forward_length(tower.get("intermediate_size", 3072))
    writer.add_vision_head_count(tower.get("num_attention_heads", 16))
    writer.add_vision_attention_layernorm_eps(1e-6)
    writer.add_vision_image_mean([tower.get("image_mean", 0.5)] * 3)
    writer.add_vision_image_std([tower.get("image_std", 0.5)] * 3)
    for key, size in sizes.items():
        writer.add_uint32(f"clip.vision.{key}", size)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.MMPROJ, layers)
    for name, tensor in tensors.items():
        name = names.get_name(name, (".weight", ".bias")) or name
        half = tensor.ndim == 2 and "embd" not in name
        writer.add_tensor(name, np.ascontiguousarray(tensor, np.float16 if half else np.float32))
    finish(writer)
