"""The sampling settings that a model's publisher recommends, and the tokens that it forbids."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dsdpmodels.base import UnsupportedModel

from ._digest_cache import read_record

FILE = "generation_config.json"
SUPPRESS = "suppress_tokens"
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
    """Store a GGUF file's settings, if there are any, for :func:`read_sampling` and :func:`suppressed_tokens`."""
    found = _valid({name: fields.get(f"general.sampling.{key}") for name, (key, _, _) in SETTINGS.items()})
    config: dict[str, Any] = {"do_sample": True, **found} if found else {}
    if suppressed := fields.get(f"tokenizer.ggml.{SUPPRESS}"):
        config[SUPPRESS] = suppressed
    if config:
        (directory / FILE).write_text(json.dumps(config) + "\n", "utf-8")


def suppressed_tokens(directory: Path) -> tuple[int, ...]:
    """Return the ids that a model must never generate, ascending. Raises UnsupportedModel if they are malformed.

    As in transformers, ids beyond the vocabulary are allowed, and have no effect.
    """
    path = directory / (FILE if (directory / FILE).is_file() else "config.json")
    ids = read_record(path).get(SUPPRESS) or []
    if not isinstance(ids, list) or not all(type(each) is int and each >= 0 for each in ids):
        raise UnsupportedModel(f"{path}: {SUPPRESS} must be a list of token ids, but is {ids!r:.60}")
    return tuple(sorted(set(ids)))


def digest_with_suppressed(weights: str, suppressed: tuple[int, ...]) -> str:
    """Return the hex digest for a numeric profile, given that of the weights."""
    return hashlib.sha256(f"{weights} {list(suppressed)}".encode()).hexdigest() if suppressed else weights


def _valid(config: Mapping[str, Any]) -> dict[str, float]:
    found: dict[str, float] = {}
    for name, (_, low, high) in SETTINGS.items():
        value: Any = config.get(name)
        if type(value) in (int, float) and low <= value <= high:
            # GGUF stores float32, in which 0.6 is 0.60000002.
            found[name] = int(value) if name == "top_k" else round(value, 6)
    return found
