"""Tiny random vision-language models, in transformers and as folders."""

from __future__ import annotations

import copy
import json
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoConfig, AutoModelForImageTextToText

from dsdplab.bench.random_models import HYBRID, SHAPE, VOCABULARY, write_folder
from dsdpmodels.files.models_store import ModelFiles, locate
from dsdproto._images import make_image, with_images
from tests.models.block_families import CASES as TEXT_CASES
from tests.models.block_families import FULL

HIDDEN = SHAPE["hidden_size"]
PLACEHOLDER, IMAGE_START, IMAGE_END, VIDEO, AUDIO = range(VOCABULARY, VOCABULARY + 5)
ROWS = VOCABULARY + 32  # Size of the embedding table, including the special tokens.
PATCH = 4
SIDE = 6
"""Height and width of an image, in tokens, in the families that have only one size."""
_TOWER = {"hidden_size": 32, "intermediate_size": 32, "patch_size": PATCH}
_LAYERS = _TOWER | {"num_hidden_layers": 1, "num_attention_heads": 2}
_SIGLIP = _LAYERS | {"image_size": 2 * PATCH * SIDE}
_MULTIMODAL_CONFIGS: dict[str, dict[str, Any]] = {
    "idefics3": {"vision_config": _SIGLIP, "scale_factor": 2, "image_token_id": PLACEHOLDER, "pad_token_id": None},
    "qwen3_5": {
        "vision_config": _TOWER | {"depth": 1, "num_heads": 2, "out_hidden_size": HIDDEN},
        "image_token_id": PLACEHOLDER,
        "video_token_id": VIDEO,
        "vision_start_token_id": IMAGE_START,
        "vision_end_token_id": IMAGE_END,
    },
    "gemma3": {
        "vision_config": _SIGLIP,
        "mm_tokens_per_image": SIDE * SIDE,
        "image_token_index": PLACEHOLDER,
        "boi_token_index": IMAGE_START,
        "eoi_token_index": IMAGE_END,
    },
    "gemma4": {
        "vision_config": _LAYERS | {"num_key_value_heads": 2, "head_dim": 16, "pooling_kernel_size": 2},
        "image_token_id": PLACEHOLDER,
        "video_token_id": VIDEO,
        "audio_token_id": AUDIO,
        "boi_token_id": IMAGE_START,
        "eoi_token_id": IMAGE_END,
    },
}
SPECIAL_TOKENS = {
    "idefics3": ["<image>", "<fake_token_around_image>", "<global-img>", "<end_of_utterance>"],
    "qwen3_5": ["<|image_pad|>", "<|vision_start|>", "<|vision_end|>", "<|video_pad|>"],
    "gemma3": ["<image_soft_token>", "<start_of_image>", "<end_of_image>"],
    "gemma4": ["<|image|>", "<|image>", "<image|>", "<|video|>", "<|audio|>"],
}
"""The tokens from `PLACEHOLDER` on, by `model_type`."""
# With a small base, every frequency matters within a short prompt.
_QWEN = HYBRID | {"rope_parameters": HYBRID["rope_parameters"] | {"rope_theta": 10.0, "mrope_section": [5, 2, 1]}}
_GEMMA3 = TEXT_CASES["gemma-3"][1] | {"final_logit_softcapping": None}
_LARGE = {"use_bidirectional_attention": "vision", "pad_token_id": 0}
CASES: dict[str, tuple[str, dict[str, Any]]] = {
    "smolvlm": ("idefics3", {"model_type": "llama"}),
    "qwen-3.5": ("qwen3_5", _QWEN),
    "gemma-3": ("gemma3", _GEMMA3),
    "gemma-4-31b": ("gemma4", TEXT_CASES["gemma-4-31b"][1] | _LARGE),
    "gemma-4-26b": ("gemma4", TEXT_CASES["gemma-4-26b"][1] | _LARGE),
    "gemma-4-e2b": ("gemma4", TEXT_CASES["gemma-4-e2b"][1] | {"pad_token_id": 7, "vocab_size_per_layer_input": ROWS}),
    # Without recurrent layers and windows, the KV cache can be transferred.
    "qwen-3.5-full": ("qwen3_5", _QWEN | {"layer_types": [FULL] * 4}),
    "gemma-3-full": ("gemma3", _GEMMA3 | {"layer_types": [FULL] * 4}),
}
"""(`model_type`, fields of the text model) by the name of a published model with these features."""


@dataclass
class TinyVision:
    """One entry of `CASES`. Its folder has weights and a tokenizer, but no processor files or chat template."""

    name: str
    root: Path

    @cached_property
    def model(self) -> Any:
        """The float32 model, whose weights are exact in bfloat16."""
        kind, fields = CASES[self.name]
        torch.manual_seed(1)
        settings = copy.deepcopy(_MULTIMODAL_CONFIGS[kind] | {"text_config": SHAPE | fields | {"vocab_size": ROWS}})
        model = AutoModelForImageTextToText.from_config(AutoConfig.for_model(kind, **settings)).float().eval()
        for name, tensor in model.state_dict().items():
            if name.endswith("A_log"):  # Trained heads retain their state for hundreds of positions.
                tensor.copy_(torch.linspace(-6, 0, len(tensor)))
            elif tensor.ndim == 1 or not tensor.any():
                tensor += 0.1 * torch.randn_like(tensor)
            if kind == "gemma4" and name.endswith("q_norm.weight"):
                tensor /= 8  # It does not scale scores, so random weights would magnify rounding errors.
            tensor.copy_(tensor.bfloat16())
        return model

    @cached_property
    def folder(self) -> ModelFiles:
        write_folder(self.model, self.root)
        path = self.root / "tokenizer.json"
        tokenizer = json.loads(path.read_text("utf-8"))
        added = tokenizer["added_tokens"]
        for number, content in enumerate(SPECIAL_TOKENS[CASES[self.name][0]], PLACEHOLDER):
            added.append(added[0] | {"id": number, "content": content})
        path.write_text(json.dumps(tokenizer), "utf-8")
        return locate(str(self.root))

    @torch.inference_mode()
    def reference(self, grids: Sequence[tuple[int, int]]) -> tuple[tuple[int, ...], np.ndarray]:
        """Return a prompt with a random picture for each (height, width), and transformers' logits at each position."""
        model = self.model
        kind = model.config.model_type
        if kind in ("idefics3", "gemma3"):
            grids = [(SIDE, SIDE)] * len(grids)
        torch.manual_seed(2)
        inputs = _pixels(kind, grids)
        encoded = model.model.get_image_features(**inputs, return_dict=True)
        tokens = torch.randint(VOCABULARY, (5,)).tolist()
        images = []
        features = torch.cat([each.copy_(each.bfloat16()).reshape(-1, HIDDEN) for each in encoded.pooler_output])
        for (height, width), rows in zip(grids, features.split([height * width for height, width in grids])):
            data = rows.bfloat16().view(torch.int16).numpy().astype("<i2").tobytes()
            images.append(make_image(len(tokens), height, width, data))
            tokens += [PLACEHOLDER] * len(rows) + torch.randint(VOCABULARY, (11,)).tolist()
        ids = torch.tensor([tokens])
        if kind != "idefics3":
            inputs["token_type_ids" if kind == "gemma3" else "mm_token_type_ids"] = (ids == PLACEHOLDER).int()
        model.model.get_image_features = lambda *args, **kwargs: encoded
        try:
            logits = model(input_ids=ids, use_cache=False, **inputs).logits[0].numpy()
        finally:
            del model.model.get_image_features
        return with_images(tokens, images), logits


def _pixels(kind: str, grids: Sequence[tuple[int, int]]) -> dict[str, torch.Tensor]:
    """Return random inputs for a vision tower, which merges 2 x 2 patches into each row."""
    patches = [4 * height * width for height, width in grids]
    if kind == "qwen3_5":
        sizes = torch.tensor([[1, 2 * height, 2 * width] for height, width in grids])
        return {"pixel_values": torch.randn(sum(patches), 6 * PATCH**2), "image_grid_thw": sizes}
    if kind == "gemma4":
        places = torch.full((len(grids), max(patches), 2), -1)
        for own, (height, width) in zip(places, grids):
            own[: 4 * height * width] = torch.tensor([[x, y] for y in range(2 * height) for x in range(2 * width)])
        return {"pixel_values": torch.rand(len(grids), max(patches), 3 * PATCH**2), "image_position_ids": places}
    pixels = torch.randn(len(grids), 3, 2 * PATCH * SIDE, 2 * PATCH * SIDE)
    return {"pixel_values": pixels[None] if kind == "idefics3" else pixels}
