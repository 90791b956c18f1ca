"""Read the bundled draft model: a Llama without the tensors it shares with its target, plus a vocabulary shortlist."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from dsdpmodels.base import ModelError, UnsupportedModel

from .hf_files import LlamaConfig, parse_config, read_json, read_weights
from .models_store import ModelFiles


def read_shipped(
    path: Path, target: ModelFiles | None
) -> tuple[LlamaConfig, dict[str, np.ndarray], np.ndarray | None, Path]:
    """Return (configuration, all weights, shortlist, target directory). Raises UnsupportedModel and ModelError."""
    raw = read_json(path / "config.json")
    notes = raw.get("dsdp_draft")
    if not isinstance(notes, Mapping) or notes.get("format") != 1:
        raise UnsupportedModel(f"{path}: dsdp_draft format is {notes!r}, but only format 1 is supported")
    if target is None or target.path is None:
        raise ModelError(f"{path.name} shares tensors with {notes.get('target')}: also give that model as the target")
    weights = read_weights(path)
    shared = read_weights(target.path)
    for name in notes.get("shared", ()):
        if name not in shared:
            raise UnsupportedModel(
                f"{target.path}: has no tensor {name}, which the draft model {path.name} borrows from its target model"
            )
        weights[name] = shared[name]
    config = parse_config({"architectures": ["LlamaForCausalLM"], **raw}, str(path / "config.json"))
    shortlist = weights.pop("dsdp.shortlist", None)
    if shortlist is not None:
        shortlist = np.sort(shortlist.astype(np.int32))
        if not len(shortlist) or shortlist[0] < 0 or shortlist[-1] >= config.vocab_rows:
            raise UnsupportedModel(
                f"{path}: the shortlist has ids outside the vocabulary of {config.vocab_rows} ids, or is empty; "
                "it lists the tokens that this draft model may propose"
            )
    return config, weights, shortlist, target.path
