"""The model families that read images, and the settings of their encoders."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache
from math import isqrt
from pathlib import Path
from typing import Any, NamedTuple

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._companion_names import PROCESSOR_FILES
from dsdpmodels.files._digest_cache import read_record
from dsdpmodels.files._gguf.conversion_cache import header_of
from dsdpmodels.files.safetensors_files import read_json
from dsdpsystem._files import changed

LANCZOS, BILINEAR, BICUBIC = 1, 2, 3  # Pillow's filters


class Family(NamedTuple):
    model_types: tuple[str, ...]
    """In config.json, without the suffix "_text"."""
    projector: str
    """The projector type in an mmproj file."""
    marker: str
    """What the chat template writes for an image."""
    start: str
    placeholder: str
    end: str
    resample: int


SMOLVLM = Family(
    ("idefics3", "smolvlm", "llama"), "idefics3", "<image>",
    "<fake_token_around_image><global-img>", "<image>", "<fake_token_around_image>", LANCZOS,
)  # fmt: skip
QWEN = Family(
    ("qwen3_5", "qwen3_5_moe"), "qwen3vl_merger", "<|vision_start|><|image_pad|><|vision_end|>",
    "<|vision_start|>", "<|image_pad|>", "<|vision_end|>", BICUBIC,
)  # fmt: skip
GEMMA3 = Family(
    ("gemma3",), "gemma3", "<start_of_image>",
    "\n\n<start_of_image>", "<image_soft_token>", "<end_of_image>\n\n", BILINEAR,
)  # fmt: skip
GEMMA4 = Family(("gemma4",), "gemma4v", "<|image|>", "<|image>", "<|image|>", "<image|>", BICUBIC)


@dataclass(frozen=True)
class Geometry:
    """How a model scales and tiles an image. Lengths are in pixels. The defaults are those of the published models."""

    family: Family
    resample: int
    cell: int
    """The side of the square that becomes one row."""
    tile: int = 0
    """SmolVLM and Gemma 3: the side of a tile."""
    longest_edge: int = 0
    split: bool = True
    """SmolVLM: the size that is split into tiles, and whether the model splits at all."""
    min_pixels: int = 1 << 16
    max_pixels: int = 1 << 24
    """Qwen: the range of the scaled area."""
    max_rows: int = 280
    """Gemma 4: the rows that an image is scaled to."""


def family_of(folder: Path) -> Family | None:
    """Return the family that a model's configuration and tokenizer fit, whether or not it has an encoder."""
    model_type = str(read_record(folder / "config.json").get("model_type")).removesuffix("_text")
    tokenizer = folder / "tokenizer.json"
    for family in (SMOLVLM, QWEN, GEMMA3, GEMMA4):
        if model_type in family.model_types and tokenizer.is_file():
            return family if _contains(tokenizer, changed(tokenizer), family.end.strip()) else None
    return None


@lru_cache(maxsize=256)
def _contains(path: Path, version: int, text: str) -> bool:
    return text.encode() in path.read_bytes()


def hidden_size(folder: Path) -> int:
    """Return the values in a row of the text model; 0 if its configuration relies on a default."""
    config = read_record(folder / "config.json")
    return int((config.get("text_config") or config).get("hidden_size") or 0)


def processor_settings(folder: Path) -> dict[str, Any]:
    """Return the image processor's settings, or {}. Since version 5, transformers nests them in the processor's."""
    separate, nested = (read_record(folder / name) for name in PROCESSOR_FILES)
    return {key: value for key, value in (nested.get("image_processor") or separate).items() if value is not None}


def folder_geometry(family: Family, folder: Path) -> Geometry:
    """Read a folder's settings. Raises UnsupportedModel and the errors in `MALFORMED`."""
    config = read_json(folder / "config.json")
    settings = processor_settings(folder)
    for name, supported in (("do_resize", True), ("do_pan_and_scan", False)):
        if settings.get(name, supported) != supported:
            raise UnsupportedModel(f"the image processor's setting {name}={settings[name]} is not supported")
    resample = settings.get("resample", family.resample)
    size = settings.get("size", {})
    if family == SMOLVLM:
        cell = config["vision_config"].get("patch_size", 32) * config.get("scale_factor", 2)
        tile = settings["max_image_size"]["longest_edge"]
        return Geometry(family, resample, cell, tile, size["longest_edge"], settings.get("do_image_splitting", True))
    if family == GEMMA3:
        tile = size["height"]
        return Geometry(family, resample, tile // isqrt(config.get("mm_tokens_per_image", 256)), tile)
    if family == GEMMA4:
        cell = settings.get("patch_size", 16) * settings.get("pooling_kernel_size", 3)
        return Geometry(family, resample, cell, max_rows=settings.get("max_soft_tokens", Geometry.max_rows))
    return replace(
        Geometry(family, resample, settings["patch_size"] * settings["merge_size"]),
        min_pixels=settings.get("min_pixels") or size["shortest_edge"],
        max_pixels=settings.get("max_pixels") or size["longest_edge"],
    )


def projector_fields(path: Path) -> dict[str, Any]:
    """Return an mmproj file's metadata, without the prefixes "clip." and "vision."."""
    return {key.removeprefix("clip.").removeprefix("vision."): value for key, value in header_of(path)[0].items()}


def projector_geometry(family: Family, path: Path) -> Geometry:
    """Read an mmproj file's settings. Raises UnsupportedModel and the errors in `MALFORMED`."""
    fields = projector_fields(path)
    if any(fields.get("is_deepstack_layers", ())):
        raise UnsupportedModel(f"{path.name} has DeepStack layers, which are not supported")
    usual = {GEMMA3: 4, GEMMA4: 3}.get(family, 2)
    merge = fields.get("projector.scale_factor") or fields.get("spatial_merge_size") or usual
    tile = fields["image_size"]
    longest_edge = fields.get("preproc_image_size") or tile
    return Geometry(family, family.resample, fields["patch_size"] * merge, tile, longest_edge)
