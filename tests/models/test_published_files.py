"""The built-in engine accepts the headers and configurations in `published/`."""

import json
from collections import Counter
from dataclasses import replace
from itertools import chain
from pathlib import Path

import numpy as np
import pytest
from gguf import GGML_QUANT_SIZES, GGMLQuantizationType

from dsdpmodels.files import gguf_files
from dsdpmodels.files._block_weights import weights_in_gguf
from dsdpmodels.files._families import Attention, family_of_config, from_folder
from dsdpmodels.files._generation_config import SETTINGS
from dsdpmodels.files._gguf.blocks import read_blocks
from dsdpmodels.files._gguf.reader import Tensor
from dsdpmodels.files._gguf.tokenizer import tokenizer_refusal
from dsdpmodels.files.hf_files import parse_config
from dsdpmodels.own._loader import _by_layer
from dsdpmodels.own._stage_memory import size_of


def read_entries(file):
    lines = (Path(__file__).parent / "published" / file).read_text("utf-8").splitlines()
    return {entry["name"]: entry for entry in map(json.loads, lines)}


GGUF = read_entries("gguf.jsonl")
FOLDERS = read_entries("folders.jsonl")
NEW_FORMATS = {
    "Q4_K_M": {"gemma-3-1b", "gemma-4-26b-a4b", "ollama:gemma3:1b"},
    "Q5_K_M": {"gemma-3-1b"},
    "Q3_K_M": {"gemma-4-26b-a4b"},
    "IQ4_XS": GGUF.keys() - {"gemma-4-e2b", "gpt-oss-20b", "qwen3-8b", "llama-3.1-8b"},
}
"""The files that grew too much for release 0.7.0. All others must keep their weight formats."""


def by_tensor(groups):
    found = {}
    for key, names in groups.items():
        value, _, layers = key.partition("@")
        spans = [span.split("-") for span in layers.split(",") if span]
        prefixes = [f"blk.{n}." for span in spans for n in range(int(span[0]), int(span[-1]) + 1)] or [""]
        found |= {prefix + name + "weight" * name.endswith("."): value for prefix in prefixes for name in names.split()}
    return found


def open_header(monkeypatch, name, quantization):
    """Return a `GgufFile` whose tensors have their full shapes, but take no memory."""
    entry = GGUF[name]
    types = by_tensor(entry["types"][quantization])
    tensors = {}
    for tensor, sizes in by_tensor(entry["shapes"]).items():
        *rows, width = map(int, sizes.split("x"))
        kind = GGMLQuantizationType[types.get(tensor, "F32")]
        block, size = GGML_QUANT_SIZES[kind]
        row = np.ones(width, np.float32) if kind.name == "F32" else np.zeros(width // block * size, np.uint8)
        tensors[tensor] = Tensor(tensor, kind, (width, *rows[::-1]), np.broadcast_to(row, (*rows, len(row))))
    fields = {f"{entry['architecture']}.{key}": value for key, value in entry["keys"].items()}
    fields |= {f"tokenizer.ggml.{key}": value for key, value in entry.get("tokenizer", {}).items()}
    fields["general.architecture"] = entry["architecture"]
    fields["tokenizer.ggml.tokens"] = ["a"] * tensors["token_embd.weight"].shape[1]
    monkeypatch.setattr(gguf_files, "read_gguf", lambda path: (fields, tensors, 0))
    return gguf_files.GgufFile(Path(name))


@pytest.mark.parametrize(("name", "quantization"), [(name, each) for name in GGUF for each in GGUF[name]["types"]])
def test_gguf_headers_fit_the_built_in_engine(monkeypatch, name, quantization):
    file = open_header(monkeypatch, name, quantization)
    assert file.refusal == ""
    assert GGUF[name]["reconstructed"] or tokenizer_refusal(file.fields) == ""
    compact = file.summary.compact
    assert compact == (name in NEW_FORMATS.get(quantization, ()))
    config = parse_config(file.config, name)
    if config.stack is None:
        layers, _ = _by_layer(config, read_blocks(file), False, 1)  # Planning checks each matrix's shape.
        assert len(layers) == GGUF[name]["keys"]["block_count"]
        return
    config = replace(config, stack=replace(config.stack, compact=compact))
    layers, head = _by_layer(config, weights_in_gguf(file, config, None), False, 1)
    assert size_of([*chain(*layers), *head]) <= 1.15 * sum(tensor.data.nbytes for tensor in file.tensors.values())


def test_the_reconstruction_has_the_types_of_a_published_file(monkeypatch):
    """The counts are those of lmstudio-community's file."""
    tensors = open_header(monkeypatch, "gemma-4-26b-a4b", "Q4_K_M").tensors.values()
    counts = Counter(tensor.tensor_type.name for tensor in tensors)
    assert counts == {"F32": 392, "Q5_0": 32, "Q8_0": 28, "Q4_K": 192, "Q6_K": 14}


def test_ollamas_gemma_3_gets_its_rope_bases_and_no_logit_cap(monkeypatch):
    stack = parse_config(open_header(monkeypatch, "ollama:gemma3:1b", "Q4_K_M").config, "").stack
    bases = {block.window: dict(block.rope.parameters)["rope_theta"] for block in stack.blocks(Attention)}
    assert (bases, stack.logit_cap) == ({0: 1e6, 512: 1e4}, 0)


@pytest.mark.parametrize("name", FOLDERS)
def test_folders_fit_the_built_in_engine(name):
    entry = FOLDERS[name]
    config = parse_config(entry["config"], name)
    assert entry.get("tokenizer_size", 1) <= config.vocab_rows
    handled = {*SETTINGS, "do_sample", "transformers_version", "_from_model_config"}
    assert all(key in handled or key.endswith("_token_id") for key in entry.get("generation", ()))
    if config.stack:
        family = family_of_config(entry["config"])
        assert config.stack.unread_tensors([from_folder(family, each) for each in entry.get("tensors", ())]) == []
