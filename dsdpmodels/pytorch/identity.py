"""Digests that identify a model: its weights, and every configuration entry that can affect a forward pass."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from pathlib import Path
from typing import Any

import torch

from dsdpmodels.files.hf_files import read_json

NOT_READ = frozenset(
    {
        *("_commit_hash", "_name_or_path", "architectures", "auto_map", "transformers_version"),
        *("dtype", "torch_dtype", "chunk_size_feed_forward", "use_cache", "return_dict", "is_encoder_decoder"),
        *("output_attentions", "output_hidden_states", "problem_type", "id2label", "label2id"),
        *("bos_token_id", "eos_token_id", "pad_token_id"),
    }
)
"""Entries of config.json that do not affect the logits, and so may differ between copies of one model."""


def digest(model: Any) -> str:
    """Return the hex SHA-256 of a transformers model's configuration and tensors, including buffers."""
    sha256 = hashlib.sha256(_serialize(model.config.to_dict()))
    for part in _digests(tensors_of(model)):
        sha256.update(part)
    return sha256.hexdigest()


def serialize_config(file: Path) -> bytes:
    """Serialize the config.json entries that can affect a forward pass, independently of transformers' version."""
    return _serialize(read_json(file))


def _serialize(values: Mapping[str, Any]) -> bytes:
    return json.dumps(_relevant(values), sort_keys=True, default=str).encode()


def tensors_digest(tensors: Iterable[tuple[str, torch.Tensor]]) -> bytes:
    """Return the SHA-256 of the tensors and their names."""
    return hashlib.sha256(b"".join(_digests(tensors))).digest()


def tensors_of(module: Any) -> Iterator[tuple[str, torch.Tensor]]:
    """Return a module's parameters and buffers with their names."""
    return chain(module.named_parameters(), module.named_buffers())


def _digests(tensors: Iterable[tuple[str, torch.Tensor]]) -> list[bytes]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda each: _tensor_digest(*each), tensors))


def _tensor_digest(name: str, tensor: torch.Tensor) -> bytes:
    flat = tensor.detach().cpu().contiguous().reshape(-1)
    sha256 = hashlib.sha256(f"{name} {flat.dtype} {list(tensor.shape)}\n".encode())
    sha256.update(flat.view(torch.uint8).numpy())
    return sha256.digest()


def _relevant(values: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: _relevant(value) if isinstance(value, Mapping) else value
        for name, value in values.items()
        if name not in NOT_READ
    }
