"""Assign tensors to layers by their Hugging Face names."""

from __future__ import annotations

import re

LAYER = re.compile(r"(?:model\.|model\.language_model\.|language_model\.model\.)layers\.(\d+)\.(.+)")
"""Captures the layer number and the tensor's name within the layer."""
PICTURES = "model.visual."
"""Name prefix of Qwen's vision tensors, which no engine reads."""
_ENCODERS = ("vision_tower.", "audio_tower.", "multi_modal_projector.", "embed_vision.", "embed_audio.")
ENCODERS = (PICTURES, *_ENCODERS, *(f"model.{name}" for name in _ENCODERS))
"""Name prefixes of the image and audio encoders of multimodal models."""


def wanted(name: str, part: range | None) -> bool:
    """Return whether the layers in `part` (None: all) need this tensor. Non-layer tensors belong to layer 0."""
    found = LAYER.fullmatch(name)
    if name.startswith(ENCODERS):
        return False
    return part is None or (0 if found is None else int(found[1])) in part
