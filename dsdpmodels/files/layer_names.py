"""Which tensors belong to a layer, by their names in Hugging Face folders."""

from __future__ import annotations

import re

LAYER = re.compile(r"model\.(?:language_model\.)?layers\.(\d+)\.(.+)")
"""The layer's number, and the tensor's name within it."""
PICTURES = "model.visual."
"""What the names of Qwen's picture part begin with. No engine reads it."""


def wanted(name: str, part: range | None) -> bool:
    """Whether a machine with these layers (None: all) reads the tensor. What is no layer goes with the first."""
    found = LAYER.fullmatch(name)
    if name.startswith(PICTURES):
        return False
    return part is None or (0 if found is None else int(found[1])) in part
