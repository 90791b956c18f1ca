"""Model folders with random weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from dsdplab.bench.random_models import random_model, write_folder


def write_random_model(family: str, folder: Path, seed: int = 1, **changes: Any) -> Path:
    """Write `random_model`'s model to `folder`, with a tokenizer that can encode any text."""
    write_folder(random_model(family, seed, **changes), folder)
    return folder
