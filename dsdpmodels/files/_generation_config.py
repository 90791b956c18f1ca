"""The sampling settings that a model's publisher recommends."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ._digest_cache import read_record

FILE = "generation_config.json"
SETTINGS = {
    "temperature": ("temp", 0, 100),
    "top_k": ("top_k", 0, 1 << 31),
    "top_p": ("top_p", 1e-4, 1),
    "min_p": ("min_p", 0, 1),
    "repetition_penalty": ("penalty_repeat", 0.25, 4),
}
"""By transformers' name: the GGUF key under ``general.sampling``, the minimum and the maximum."""


def read_sampling(directory: Path) -> dict[str, float]:
    """Return a model folder's valid :data:`SETTINGS`. They are only advice, so invalid ones are skipped."""
    return _valid(read_record(directory / FILE))


def write_sampling(fields: Mapping[str, Any], directory: Path) -> None:
    """Store the settings in a GGUF file's metadata, if there are any, for :func:`read_sampling`."""
    found = _valid({name: fields.get(f"general.sampling.{key}") for name, (key, _, _) in SETTINGS.items()})
    if found:
        (directory / FILE).write_text(json.dumps({"do_sample": True, **found}) + "\n", "utf-8")


def _valid(config: Mapping[str, Any]) -> dict[str, float]:
    found: dict[str, float] = {}
    for name, (_, low, high) in SETTINGS.items():
        value: Any = config.get(name)
        if type(value) in (int, float) and low <= value <= high:
            # GGUF stores float32, in which 0.6 is 0.60000002.
            found[name] = int(value) if name == "top_k" else round(value, 6)
    return found
