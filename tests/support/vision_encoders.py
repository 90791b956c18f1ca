"""Processor settings and mmproj files for the tiny vision models, and transformers' encoding of a picture."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace

import torch
import transformers
from tokenizers import Tokenizer

from dsdplab.bench._gguf_writer import write_projector
from dsdpmodels.files._companion_names import VISION_TENSOR
from dsdpmodels.files.models_store import ModelFiles
from tests.support.vision_models import HIDDEN, PATCH, SIDE, TinyVision

CELL = 2 * PATCH  # Side, in pixels, of the square that becomes one image token.
TILE = CELL * SIDE  # Side, in pixels, of a fixed-size encoder input.
_HALF = {"image_mean": [0.5] * 3, "image_std": [0.5] * 3}
_AREA = {"shortest_edge": 4 * CELL**2, "longest_edge": 400 * CELL**2}
PROCESSORS = {
    "idefics3": ("Idefics3", {"size": {"longest_edge": 3 * TILE}, "max_image_size": {"longest_edge": TILE}}),
    "qwen3_5": ("Qwen2VL", {"size": _AREA, "patch_size": PATCH, **_HALF}),
    "gemma3": ("Gemma3", {"size": {"height": TILE, "width": TILE}}),
    "gemma4": ("Gemma4", {"patch_size": PATCH, "pooling_kernel_size": 2, "max_soft_tokens": 560}),
}
LOW = {
    "idefics3": {"do_image_splitting": False},
    "qwen3_5": {"size": _AREA | {"longest_edge": 256 * CELL**2}},
    "gemma4": {"max_soft_tokens": 280},
}
"""The processors' options for the detail "low"."""


def image_processor(kind: str, detail: str = "high"):
    name, settings = PROCESSORS[kind]
    options = LOW.get(kind, {}) if detail == "low" else {}
    return getattr(transformers, f"{name}ImageProcessorPil")(**settings | options)


def with_processor(tiny: TinyVision) -> ModelFiles:
    """Return the model's folder, with processor settings where the published models have them."""
    files = tiny.folder
    kind = tiny.model.config.model_type
    settings = json.loads(image_processor(kind).to_json_string())
    if kind == "gemma4":
        (files.path / "processor_config.json").write_text(json.dumps({"image_processor": settings}), "utf-8")
    else:
        (files.path / "preprocessor_config.json").write_text(json.dumps(settings), "utf-8")
    return files


@torch.inference_mode()
def reference(tiny: TinyVision, picture, detail: str):
    """Return transformers' tokens and embeddings. Its processors need torchvision, so this calls their parts."""
    kind = tiny.model.config.model_type
    images = image_processor(kind, detail)
    inputs = images([picture], return_tensors="pt", **{"return_row_col_info": True} if kind == "idefics3" else {})
    if kind == "idefics3":
        names = SimpleNamespace(fake_image_token="<fake_token_around_image>", global_image_tag="<global-img>")
        names.image_token = "<image>"
        names.image_seq_len = SIDE**2
        text = transformers.Idefics3Processor.replace_image_token(names, inputs, 0)
    elif kind == "qwen3_5":
        names = SimpleNamespace(image_processor=images, image_token="<|image_pad|>")
        text = f"<|vision_start|>{transformers.Qwen3VLProcessor.replace_image_token(names, inputs, 0)}<|vision_end|>"
    elif kind == "gemma4":
        names = SimpleNamespace(boi_token="<|image>", image_token="<|image|>", eoi_token="<image|>")
        text = transformers.Gemma4Processor.replace_image_token(names, inputs, 0)
    else:
        special = {"boi_token": "<start_of_image>", "image_token": "<image_soft_token>", "eoi_token": "<end_of_image>"}
        file = str(tiny.root / "tokenizer.json")
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_file=file, extra_special_tokens=special)
        text = transformers.Gemma3Processor(images, tokenizer, image_seq_length=SIDE**2).replace_image_token(inputs, 0)
    tensors = {name: value for name, value in inputs.items() if name.startswith(("pixel_", "image_"))}
    rows = tiny.model.model.get_image_features(**tensors).pooler_output[0]
    tokens = Tokenizer.from_file(str(tiny.root / "tokenizer.json")).encode(text, add_special_tokens=False).ids
    return tuple(tokens), rows.numpy()


def write_mmproj(tiny: TinyVision, path: Path, tiles: int = 3) -> Path:
    """Write the model's encoder with llama.cpp's tensor names and layouts."""
    kind = tiny.model.config.model_type
    tower = {"image_size": TILE, "num_hidden_layers": 1, "num_attention_heads": 2}
    tower |= tiny.model.config.vision_config.to_dict()
    tensors = {name: value.numpy() for name, value in tiny.model.state_dict().items() if VISION_TENSOR.match(name)}
    sizes = {"projection_dim": HIDDEN, "projector.scale_factor": 2}

    def rename(*pairs):
        for old, new in pairs:
            for name in list(tensors):
                tensors[name.replace(old, new)] = tensors.pop(name)

    if tower["intermediate_size"] == tower["hidden_size"]:  # llama.cpp then assumes the swapped names of older files.
        rename((".fc1", ".up"), (".fc2", ".fc1"), (".up.", ".fc2."))
    if kind == "idefics3":
        sizes["preproc_image_size"] = tiles * TILE
    elif kind == "gemma3":
        rename(("model.", ""), ("vision_tower.", "vision_tower.vision_model."), ("_weight", ".weight"))
        tensors = {name: value + ("soft_emb_norm" in name) for name, value in tensors.items() if ".head." not in name}
    elif kind == "qwen3_5":
        kind = "qwen3vl_merger"
        rename(("model.", ""), ("visual.merger.norm", "v.post_ln"))
        rename(("visual.merger.linear_fc1", "mm.0"), ("visual.merger.linear_fc2", "mm.2"))
        frames = tensors.pop("visual.patch_embed.proj.weight")
        tensors |= {"v.patch_embd.weight": frames[:, :, 0], "v.patch_embd.weight.1": frames[:, :, 1]}
    else:
        kind = "gemma4v"
        tower |= {"image_mean": 0.0, "image_std": 1.0}
        patches = tensors.pop("model.vision_tower.patch_embedder.input_proj.weight")
        tensors["v.patch_embd.weight"] = patches.reshape(-1, PATCH, PATCH, 3).transpose(0, 3, 1, 2)
        rename(("model.vision_tower.encoder.", "vision_model.model."), ("_table", "_table.weight"), (".linear.", "."))
        rename(("model.embed_vision.embedding_projection", "mm.input_projection"))
    write_projector(path, kind, tower, tensors, sizes)
    return path
