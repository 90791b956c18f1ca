"""Tiny random models for the block engine, as folders and GGUF files, with reference logits from transformers."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file, save_file

from dsdplab.bench.hf_gguf import write_gguf_of
from dsdplab.bench.random_models import VOCABULARY, random_model, write_folder
from dsdpmodels.base import TreeRequest
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles, locate
from dsdpmodels.loading import load_target
from tests.models.popular_gguf import _tokenizer

DENSE, MIXTURE = "qwen3_5_text", "qwen3_5_moe_text"
FAMILIES = (DENSE, MIXTURE, "qwen3_moe", "mixtral")
DRAFT_HEAD_NORMS = ("pre_fc_norm_embedding", "pre_fc_norm_hidden", "norm")
TEXT = np.random.default_rng(5).integers(0, VOCABULARY, 75).tolist()


@dataclass
class Tiny:
    """One model. Those of Qwen 3.5 have a draft head."""

    family: str
    root: Path
    changes: dict[str, Any]

    @cached_property
    def model(self) -> Any:
        return random_model(self.family, **self.changes)

    @cached_property
    def head(self) -> dict[str, torch.Tensor]:
        """The draft head's tensors under Qwen's names. Its layer is the last layer of a second random model."""
        if self.family not in (DENSE, MIXTURE):
            return {}
        width, seeded = self.model.config.hidden_size, torch.Generator().manual_seed(2)
        shapes = {"fc": (width, 2 * width)} | dict.fromkeys(DRAFT_HEAD_NORMS, (width,))
        found = {f"{name}.weight": 0.08 * torch.randn(shape, generator=seeded) for name, shape in shapes.items()}
        found |= {f"layers.0.{name}": value for name, value in self._head_layer.state_dict().items()}
        return {f"mtp.{name}": value.bfloat16().float() for name, value in found.items()}

    @cached_property
    def _head_layer(self) -> Any:
        return random_model(self.family, seed=2, **self.changes).model.layers[-1]

    @cached_property
    def folder(self) -> ModelFiles:
        write_folder(self.model, self.root / "folder")
        weights = self.root / "folder" / "model.safetensors"
        save_file({name: value.clone() for name, value in (load_file(weights) | self.head).items()}, weights)
        return locate(str(self.root / "folder"))

    def gguf(self, kind: str = "F32") -> ModelFiles:
        path = self.root / f"{kind}.gguf"
        if not path.exists():
            write_gguf_of(self.model, path, kind, self.head, _tokenizer("qwen2"))
        return locate(str(path))

    @cached_property
    @torch.inference_mode()
    def logits(self) -> np.ndarray:
        """The logits from transformers after each position of `TEXT`."""
        return self.model(input_ids=torch.tensor([TEXT]), use_cache=False).logits[0].numpy()

    @torch.inference_mode()
    def head_logits(self, text: list[int], drafts: list[int], shift: int = 1) -> np.ndarray:
        """Return the draft head's logits after a text and some drafts, computed with transformers modules."""
        inner, norms = self.model.model, {}
        for name in DRAFT_HEAD_NORMS:
            norms[name] = copy.deepcopy(inner.norm)
            norms[name].weight.data = self.head[f"mtp.{name}.weight"]
        before = inner(input_ids=torch.tensor([text]), use_cache=False).last_hidden_state.roll(shift, 1)
        before[:, :shift] = 0
        for count in range(len(drafts) + 1):
            ids = torch.tensor([text + drafts[:count]])
            halves = norms["pre_fc_norm_embedding"](inner.embed_tokens(ids)), norms["pre_fc_norm_hidden"](before)
            rows, length = torch.cat(halves, -1) @ self.head["mtp.fc.weight"].T, ids.shape[1]
            rotary = inner.rotary_emb(rows, torch.arange(length).expand(3, 1, -1))
            mask = torch.full((length, length), -torch.inf).triu(1)[None, None]
            own = norms["norm"](self._head_layer(rows, position_embeddings=rotary, attention_mask=mask))[:, -1:]
            before = torch.cat([before, own], 1)
        return self.model.lm_head(own)[0, 0].numpy()


def target_of(files: ModelFiles, threads: int = 1, engine: str = "own") -> Any:
    return load_target(files, compute=Compute(engine, "cpu", threads, cache_tokens=2048, max_context=600))


def logits_of(target: Any, text: list[int] = TEXT) -> np.ndarray:
    """Return the logits after each position of a text."""
    (rows,) = target.score([TreeRequest("all", text[:1], text[1:], range(len(text) - 1))])
    found = np.stack([rows.row(node) for node in range(len(text))])
    target.release("all")
    return found


def relative_error(found: np.ndarray, expected: np.ndarray) -> float:
    """Return the error without outlier rows, in which rounding makes a mixture pick another nearly tied expert."""
    return float(np.quantile(np.linalg.norm(found - expected, axis=-1) / np.linalg.norm(expected, axis=-1), 0.8))
