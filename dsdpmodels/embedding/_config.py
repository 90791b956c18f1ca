"""Read the settings of a sentence-transformers folder, without PyTorch. Any setting that is not read is refused."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._embedding import ADAPTER, modules_of
from dsdpmodels.files._settings import MAX_SIZE, Settings
from dsdpmodels.files.safetensors_files import read_json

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
PLAIN_TEXT = {"text": {"method": "forward", "method_output_name": "last_hidden_state"}}


class Dense(NamedTuple):
    weights: Path
    in_features: int
    out_features: int
    bias: bool
    activation: str


class FolderConfig:
    """The modules Transformer, Pooling, any number of Dense, and optionally Normalize."""

    def __init__(self, folder: Path) -> None:
        """Raises UnsupportedModel, ModelError, and one of `MALFORMED`."""
        metadata = "__version__|requirements|similarity_fn_name"
        with _settings(folder / "config_sentence_transformers.json", metadata) as settings:
            settings.require("model_type", "SentenceTransformer")
            self.prompt: str = settings.get("prompts", {}).get(settings.get("default_prompt_name")) or ""
            self.truncate_dim = settings.size("truncate_dim", MAX_SIZE)

        modules = modules_of(folder)
        kinds = [kind for _, kind, _ in modules]
        self.normalize = kinds[-1] == "Normalize"
        if kinds != ["Transformer", "Pooling"] + ["Dense"] * kinds.count("Dense") + ["Normalize"] * self.normalize:
            raise UnsupportedModel(f"the modules {', '.join(kinds)} are not supported")
        for package, kind, _ in modules:
            if package != "sentence_transformers":
                raise UnsupportedModel(f"the module {kind} is custom code from {package}, which is never run")
        paths = [path for _, _, path in modules]
        if paths[0] != folder:
            raise UnsupportedModel(f"its transformer is in the subfolder {paths[0].name}")

        self._read_transformer(folder)
        self._read_pooling(paths[1] / "config.json")
        self.dense = [_read_dense(path) for _, kind, path in modules if kind == "Dense"]
        if self.normalize:
            with _settings(paths[-1] / "config.json") as settings:
                _require_pooled(settings)

    def _read_transformer(self, folder: Path) -> None:
        if (folder / ADAPTER).exists():
            raise UnsupportedModel(f"{ADAPTER} adds an adapter to its weights")
        # transformers reads these two files, but would substitute its own classes for those in `auto_map`.
        for name in ("config.json", "tokenizer_config.json"):
            with _settings(folder / name, ".*") as settings:
                if settings.get("auto_map"):
                    raise UnsupportedModel("auto_map names custom code, which is never run")
        tokenizer_limit = min(settings.get("model_max_length", MAX_CONTEXT), MAX_CONTEXT)
        # Early versions named this file after the architecture.
        path = folder / "sentence_bert_config.json"
        path = path if path.exists() else min(folder.glob("sentence_*_config.json"), default=path)
        with _settings(path, "unpad_inputs") as settings:
            settings.require("transformer_task", "feature-extraction")
            settings.require("module_output_name", "token_embeddings")
            if settings.get("modality_config", PLAIN_TEXT) != PLAIN_TEXT:
                raise UnsupportedModel("modality_config asks for a chat template, other media or another output")
            self.lowercase = bool(settings.get("do_lower_case"))
            self.max_tokens = settings.size("max_seq_length", tokenizer_limit)

    def _read_pooling(self, path: Path) -> None:
        if not path.exists():
            raise UnsupportedModel(f"{path.parent.name}/{path.name} is missing")
        with _settings(path, "(word_)?embedding_dimension") as settings:
            flagged = [mode for mode, flag in POOLING_FLAGS.items() if settings.get(f"pooling_mode_{flag}")]
            modes = settings.get("pooling_mode") or flagged or "mean"
            self.pooling: list[str] = [modes] if isinstance(modes, str) else modes
            if set(self.pooling) - set(POOLING_FLAGS):
                raise UnsupportedModel(f"pooling_mode {modes} is not supported")
            if not settings.get("include_prompt", True) and self.prompt:
                raise UnsupportedModel("include_prompt is false, which is not supported with a default prompt")


def _read_dense(folder: Path) -> Dense:
    with _settings(folder / "config.json") as settings:
        _require_pooled(settings)
        function = settings.get("activation_function", "torch.nn.Tanh")
        activation = function.rpartition(".")[2]
        if not function.startswith("torch.nn.") or activation not in ACTIVATIONS:
            raise UnsupportedModel(f"activation_function {function} is not supported")
        sizes = settings.size("in_features"), settings.size("out_features")
        return Dense(folder / "model.safetensors", *sizes, settings.get("bias", True), activation)


def _require_pooled(settings: Settings) -> None:
    settings.require("module_input_name", "sentence_embedding")
    settings.require("module_output_name", "sentence_embedding")


@contextmanager
def _settings(path: Path, ignored: str = "") -> Iterator[Settings]:
    """Yield the settings in an optional file. Then refuse the unread ones, unless they match the pattern `ignored`."""
    settings = Settings(read_json(path) if path.exists() else {})
    yield settings
    settings.refuse_unread(ignored)
