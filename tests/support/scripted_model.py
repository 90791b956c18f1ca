"""A real model with a fixed response, for tests that need known text."""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import numpy as np

from dsdpmodels.files.safetensors_files import bf16_bits, read_tensors, write_safetensors
from tests.support.tiny_hf import config_json, random_tensors, tokenizer_json, write_tokenizer

TEMPLATE = (
    "{% if tools %}tools: {{ tools | tojson }}\n{% endif %}"
    "{% for message in messages %}{{ message.role }}: {{ message.content }}\n{% endfor %}"
)
"""Ends with a newline, after which the model generates the first piece."""
EOS_TOKEN = 2


def write_scripted_model(
    directory: Path, pieces: Sequence[str], template: str = TEMPLATE, *, endless: bool = False
) -> Path:
    """A model directory whose answer to any conversation is ``pieces``, a token each: at most 60, all different,
    and none that :mod:`tiny_hf` has already. ``endless``: over and over.

    Attention and MLP add nothing, so the next token depends on the last one alone.
    """
    base = tokenizer_json()
    first = len(base["model"]["vocab"])
    flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": False}
    added = [{"id": first + number, "content": piece, **flags} for number, piece in enumerate(pieces)]
    write_tokenizer(directory, {"chat_template": template}, added_tokens=[*base["added_tokens"], *added])
    rows = first + len(pieces)
    weights = random_tensors(rows=rows)
    embedding, head = (np.zeros((rows, 64), np.float32) for _ in range(2))
    sequence = [base["model"]["vocab"]["\n"], *range(first, rows), first if endless else EOS_TOKEN]
    for index, (token, following) in enumerate(pairwise(sequence)):
        embedding[token, index] = head[following, index] = 1
    weights |= {"model.embed_tokens.weight": embedding, "lm_head.weight": head}
    for name in weights:
        if name.endswith(("o_proj.weight", "down_proj.weight")):
            weights[name] = np.zeros_like(weights[name])
    from safetensors.numpy import save_file

    (directory / "config.json").write_text(json.dumps(config_json(vocab_size=rows)), "utf-8")
    save_file(weights, directory / "model.safetensors", metadata={"format": "pt"})
    return directory


def make_heavy(directory: Path, layers: int, wide: int) -> None:
    """Pad the model to ``layers`` layers of MLP width ``wide`` (384 bytes per unit), so that it is memory-bound."""
    weights = {
        name: bf16_bits(np.asarray(value)) for name, value in read_tensors(directory / "model.safetensors").items()
    }
    for layer in range(layers):
        for name in [name for name in weights if ".layers.0." in name]:
            shape = [wide if side == 128 else side for side in weights[name].shape]
            tensor = np.zeros(shape, np.uint16) if ".mlp." in name else weights[name]
            weights[name.replace(".0.", f".{layer}.")] = tensor
    write_safetensors(directory / "model.safetensors", weights)
    config = json.loads((directory / "config.json").read_text())
    config |= {"num_hidden_layers": layers, "intermediate_size": wide, "dtype": "bfloat16"}
    (directory / "config.json").write_text(json.dumps(config))
