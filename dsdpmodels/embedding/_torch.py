"""Run a sentence-transformers folder with PyTorch. Code and pickles in the folder are never loaded."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from safetensors.torch import load_file
from tokenizers import normalizers
from transformers import AutoModel, AutoTokenizer

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.pytorch.devices import device_for

from ._config import Dense, FolderConfig
from ._limits import limits_of


class TorchEncoder:
    """An `Encoder` for the modules of a `FolderConfig`."""

    def __init__(self, folder: Path, compute: Compute) -> None:
        """Raises UnsupportedModel for settings that would give other vectors than sentence-transformers."""
        limits = limits_of(folder)
        config = self._config = FolderConfig(folder)
        self.max_tokens = limits.max_tokens
        # sentence-transformers does not normalize again after `truncate_dim`.
        self.normalize: bool | None = config.normalize and config.truncate_dim > limits.dimensions
        self._device = device_for(compute)
        self._dense = torch.nn.Sequential(*map(_load_dense, config.dense)).to(self._device)
        self._tokenizer = AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
        self.truncates_left: bool = self._tokenizer.truncation_side == "left"
        if any(self._tokenizer("a").get("token_type_ids", ())):
            raise UnsupportedModel("its tokenizer sets token_type_ids")
        if config.lowercase:  # Unlike str.lower, this preserves special tokens.
            backend = self._tokenizer.backend_tokenizer
            others = [] if backend.normalizer is None else [backend.normalizer]
            backend.normalizer = normalizers.Sequence([normalizers.Lowercase(), *others])
        model, report = AutoModel.from_pretrained(
            folder, trust_remote_code=False, use_safetensors=True, dtype=torch.float32, output_loading_info=True
        )
        # transformers fills missing weights with random numbers. BERT's pooler is not used.
        if missing := sorted(name for name in report["missing_keys"] if not name.startswith("pooler.")):
            raise UnsupportedModel(f"the weight {missing[0]} is missing")
        model.config.use_cache = False
        self._model = model.to(self._device)

    def tokenize(self, text: str, truncate: bool) -> list[int]:
        limit = self.max_tokens if truncate else None
        return self._tokenizer.encode(self._config.prompt + text, truncation=truncate, max_length=limit)

    @torch.inference_mode()
    def forward(self, batch: Sequence[list[int]]) -> np.ndarray:
        width = max(map(len, batch))
        padding = [self._tokenizer.pad_token_id or 0]
        tokens = torch.tensor([ids + padding * (width - len(ids)) for ids in batch], device=self._device)
        mask = torch.tensor([[1] * len(ids) + [0] * (width - len(ids)) for ids in batch], device=self._device)
        hidden = self._model(input_ids=tokens, attention_mask=mask).last_hidden_state
        unpadded = [rows[: len(ids)] for rows, ids in zip(hidden, batch)]
        pooled = [torch.cat([_pool(mode, rows) for mode in self._config.pooling]) for rows in unpadded]
        vectors = self._dense(torch.stack(pooled))
        if self._config.normalize:
            vectors = torch.nn.functional.normalize(vectors)
        return vectors[:, : self._config.truncate_dim].cpu().numpy()


def _pool(mode: str, rows: torch.Tensor) -> torch.Tensor:
    """Reduce the hidden states [tokens, width] of one text to [width]."""
    match mode:
        case "cls":
            return rows[0]
        case "lasttoken":
            return rows[-1]
        case "max":
            return rows.amax(0)
        case "mean_sqrt_len_tokens":
            return rows.sum(0) / len(rows) ** 0.5
        case "weightedmean":
            weights = torch.arange(1, len(rows) + 1).to(rows)
            return weights @ rows / weights.sum()
    return rows.mean(0)


def _load_dense(layer: Dense) -> torch.nn.Module:
    linear = torch.nn.Linear(layer.in_features, layer.out_features, layer.bias)
    weights = load_file(layer.weights)
    linear.load_state_dict({name.removeprefix("linear."): value for name, value in weights.items()})
    return torch.nn.Sequential(linear, getattr(torch.nn, layer.activation)())
