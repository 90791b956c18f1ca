"""Assign tensors to layers by their Hugging Face names."""

from __future__ import annotations

import re

LAYER = re.compile(r"model\.(?:language_model\.)?layers\.(\d+)\.(.+)")
"""Captures the layer number and the tensor's name within the layer."""
PICTURES = "model.visual."
"""Name prefix of Qwen's vision tensors, which no engine reads."""


def wanted(name: str, part: range | None) -> bool:
    """Return whether the layers in `part` (None: all) need this tensor. Non-layer tensors belong to layer 0."""
    found = LAYER.fullmatch(name)
    if name.startswith(PICTURES):
        return False
    return part is None or (0 if found is None else int(found[1])) in part
