"""Assign tensors to layers by their Hugging Face names."""

from __future__ import annotations

import re

LAYER = re.compile(r"(?:model\.|model\.(?:language|text)_model\.|language_model\.model\.)layers\.(\d+)\.(.+)")
"""Captures the layer number and the tensor's name within the layer."""
PICTURES = "model.visual."
"""Name prefix of Qwen's vision tensors, which no engine reads."""
_ENCODERS = ("vision_tower.", "audio_tower.", "multi_modal_projector.", "embed_vision.", "embed_audio.")
_SMOLVLM_ENCODER = ("model.vision_model.", "model.connector.")
ENCODERS = (PICTURES, *_SMOLVLM_ENCODER, *_ENCODERS, *(f"model.{name}" for name in _ENCODERS))
"""Name prefixes of the image and audio encoders of multimodal models."""


def llama_name(name: str) -> str | None:
    """Return Llama's name for a tensor of SmolVLM, or None if it belongs to its encoder. Other names are unchanged."""
    return None if name.startswith(_SMOLVLM_ENCODER) else name.replace("model.text_model.", "model.")


def needs_tensor(name: str, part: range | None) -> bool:
    """Return whether the layers in `part` (None: all) need this tensor. Non-layer tensors belong to layer 0."""
    found = LAYER.fullmatch(name)
    if name.startswith(ENCODERS):
        return False
    return part is None or (0 if found is None else int(found[1])) in part
