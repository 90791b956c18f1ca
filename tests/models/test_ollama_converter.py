"""Tiny models that a real `ollama create` converted give the logits of transformers in the built-in engine."""

import json
import shutil

import pytest
import torch

from dsdplab.bench.random_models import random_model, write_folder
from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files.models_store import locate
from tests.models import popular_folders
from tests.models.block_families import CASES, FULL, SLIDING
from tests.models.stacks import TEXT, logits_of, relative_error, target_of
from tests.support.real_ollama import ollama_server

pytestmark = pytest.mark.programs

TEXT_MODELS = {name: CASES[name] for name in ("lfm2", "lfm2-moe", "ministral-3", "phi-4")}
TEXT_MODELS |= {family: (family, {}) for family in ("llama", "qwen2", "gemma3_text")}
SIZES = {"intermediate_size": 128, "moe_intermediate_size": 64, "initializer_range": 0.06}
QWEN = {"linear_key_head_dim": 32, "linear_value_head_dim": 32, "shared_expert_intermediate_size": 64}
GEMMA3 = {
    "num_hidden_layers": 6, "layer_types": [SLIDING] * 5 + [FULL], "query_pre_attn_scalar": 32,
    "rope_parameters": {FULL: {"rope_type": "linear", "factor": 8.0}, SLIDING: {"rope_type": "default"}},
}  # fmt: skip
FOLDERS = {
    "gemma-3-12b": GEMMA3, "gemma-4-e4b": {}, "gemma-4-26b-a4b": {}, "gemma-4-31b": {}, "gpt-oss-20b": {},
    "qwen3.6-35b-a3b": QWEN, "qwen3.8-27b": QWEN,
}  # fmt: skip
"""Models with encoders or quantized experts, and the changes that give them the proportions of published ones."""


def write_model(name, folder):
    """Write a Hugging Face directory, and return its model."""
    if name in FOLDERS:
        return popular_folders.load_reference_model(name, popular_folders.write(name, folder, **SIZES | FOLDERS[name]))
    family, fields = TEXT_MODELS[name]
    model = random_model(family, **fields)
    write_folder(model, folder)
    return model


def add_published_fields(name, folder):
    """The converter reads fields of the published config.json files that transformers 5 no longer writes."""
    config = popular_folders.config_of(folder)
    text = config.get("text_config", config)
    if theta := text["rope_parameters"].get("rope_theta"):
        text["rope_theta"] = theta
    if name.startswith("gemma-4"):
        text |= popular_folders.KINDS[name].text | SIZES
    if name == "gemma-3-12b":  # It infers these from the layer counts of the published sizes.
        config |= {key: text[key] for key in ("num_attention_heads", "num_key_value_heads")}
    if name == "gpt-oss-20b":
        config |= {"experts_per_token": 2, "initial_context_length": 4096, "rope_scaling": text["rope_parameters"]}
    (folder / "config.json").write_text(json.dumps(config))


def convert(folder, monkeypatch):
    shutil.rmtree(folder / "plain", ignore_errors=True)  # Ollama would read its config.json too.
    monkeypatch.setenv("OLLAMA_MODELS", str(folder.parent / ".ollama/models"))
    with ollama_server(folder.parent, {"tiny": f"FROM {folder}"}):
        return locate("ollama:tiny")


@pytest.mark.parametrize("name", TEXT_MODELS | FOLDERS)
def test_converted_model_matches_transformers(name, tmp_path, monkeypatch):
    model = write_model(name, tmp_path / "source")
    add_published_fields(name, tmp_path / "source")
    with torch.inference_mode():
        expected = model(input_ids=torch.tensor([TEXT]), use_cache=False).logits[0].numpy()
    tolerance = 0.05 if name == "gpt-oss-20b" else 0.01  # The MXFP4 kernels round activations.
    assert relative_error(logits_of(target_of(convert(tmp_path / "source", monkeypatch))), expected) < tolerance


@pytest.mark.parametrize("name", ["qwen2", "phi-4"])
def test_converted_model_that_lost_its_rope_base_is_refused(name, tmp_path, monkeypatch):
    write_model(name, tmp_path / "source")
    with pytest.raises(UnsupportedModel, match="rope_theta"):
        target_of(convert(tmp_path / "source", monkeypatch), engine="auto")
