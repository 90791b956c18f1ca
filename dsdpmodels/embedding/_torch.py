"""Run a sentence-transformers folder with PyTorch. Code and pickles in the folder are never loaded."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from safetensors.torch import load_file
from transformers import AutoModel, AutoTokenizer

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.files._embedding import modules_of
from dsdpmodels.files.safetensors_files import read_json
from dsdpmodels.pytorch.devices import device_for

from ._base import MAX_CONTEXT

POOLING_FLAGS = {
    "cls": "cls_token",
    "max": "max_tokens",
    "mean": "mean_tokens",
    "mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
    "weightedmean": "weightedmean_tokens",
    "lasttoken": "lasttoken",
}
"""Each pooling mode's flag in older configurations, in the order in which their results are concatenated."""
ACTIVATIONS = ("Identity", "Tanh", "ReLU", "GELU", "Sigmoid")


class TorchEncoder:
    """An `Encoder` for the modules Transformer, Pooling, any number of Dense, and optionally Normalize."""

    def __init__(self, folder: Path, compute: Compute) -> None:
        """Raises UnsupportedModel for settings that would give other vectors than sentence-transformers."""
        modules = modules_of(folder)
        kinds = [kind for kind, _ in modules]
        self.normalize: bool | None = kinds[-1] == "Normalize"
        dense = [path for kind, path in modules if kind == "Dense"]
        if kinds != ["Transformer", "Pooling", *["Dense"] * len(dense), *["Normalize"] * kinds.count("Normalize")]:
            raise UnsupportedModel(f"the modules {', '.join(kinds)} are not supported; use a GGUF version")
        settings = {}
        for name in ("sentence_bert_config.json", "config_sentence_transformers.json"):
            if (folder / name).is_file():
                settings.update(read_json(folder / name))
        self._prompt = (settings.get("prompts") or {}).get(settings.get("default_prompt_name")) or ""
        self._lowercase = settings.get("do_lower_case", False)

        pooling = read_json(modules[1][1] / "config.json")
        flagged = [mode for mode, flag in POOLING_FLAGS.items() if pooling.get(f"pooling_mode_{flag}")]
        modes = pooling.get("pooling_mode") or flagged or "mean"
        self._modes = [modes] if isinstance(modes, str) else modes
        if set(self._modes) - set(POOLING_FLAGS) or (self._prompt and not pooling.get("include_prompt", True)):
            raise UnsupportedModel(f"the pooling {pooling} is not supported")

        self._device = device_for(compute)
        self._dense = torch.nn.Sequential(*map(_load_dense, dense)).to(self._device)
        self._tokenizer = AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
        model, report = AutoModel.from_pretrained(
            folder, trust_remote_code=False, use_safetensors=True, dtype=torch.float32, output_loading_info=True
        )
        # transformers fills missing weights with random numbers. BERT's pooler is not used.
        if missing := sorted(name for name in report["missing_keys"] if not name.startswith("pooler.")):
            raise UnsupportedModel(f"the weight {missing[0]} is missing; use a GGUF version")
        model.config.use_cache = False
        self._model = model.to(self._device)
        self.max_tokens: int = min(
            settings.get("max_seq_length") or self._tokenizer.model_max_length,
            getattr(model.config, "max_position_embeddings", MAX_CONTEXT),
            MAX_CONTEXT,
        )

    def tokenize(self, text: str, truncate: bool) -> list[int]:
        text = self._prompt + text
        limit = self.max_tokens if truncate else None
        return self._tokenizer.encode(text.lower() if self._lowercase else text, truncation=truncate, max_length=limit)

    @torch.inference_mode()
    def forward(self, batch: Sequence[list[int]]) -> np.ndarray:
        width = max(map(len, batch))
        padding = [self._tokenizer.pad_token_id or 0]
        tokens = torch.tensor([ids + padding * (width - len(ids)) for ids in batch], device=self._device)
        mask = torch.tensor([[1] * len(ids) + [0] * (width - len(ids)) for ids in batch], device=self._device)
        hidden = self._model(input_ids=tokens, attention_mask=mask).last_hidden_state
        unpadded = [rows[: len(ids)] for rows, ids in zip(hidden, batch)]
        pooled = [torch.cat([_pool(mode, rows) for mode in self._modes]) for rows in unpadded]
        return self._dense(torch.stack(pooled)).cpu().numpy()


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


def _load_dense(folder: Path) -> torch.nn.Module:
    config = read_json(folder / "config.json")
    activation = config.get("activation_function", "Tanh").rpartition(".")[2]
    if activation not in ACTIVATIONS or config.get("use_residual"):
        raise UnsupportedModel(f"the dense layer {config} is not supported")
    linear = torch.nn.Linear(config["in_features"], config["out_features"], config.get("bias", True))
    weights = load_file(folder / "model.safetensors")
    linear.load_state_dict({name.removeprefix("linear."): value for name, value in weights.items()})
    return torch.nn.Sequential(linear, getattr(torch.nn, activation)())
