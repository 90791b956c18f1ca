"""Metadata that only published model files have is either applied or rejected with an error that names it."""

import ctypes
import itertools
import json

import numpy as np
import pytest
from safetensors.numpy import save_file

from dsdpmodels.base import TreeRequest, UnsupportedModel
from dsdpmodels.compute import Compute
from dsdpmodels.files import gguf_files
from dsdpmodels.files._gguf import conversion_cache
from dsdpmodels.files._gguf.tensor_types import tensor_types
from dsdpmodels.files.hf_files import parse_config
from dsdpmodels.files.models_store import locate
from dsdpmodels.files.tokens import Text
from dsdpmodels.llamacpp import refusal
from dsdpmodels.llamacpp.library import load_library
from dsdpmodels.loading import load_target
from tests.models.popular_gguf import popular_gguf
from tests.support.tiny_gguf import write_gguf
from tests.support.tiny_hf import config_json, write_folder

ROTATED = {"prism.hadamard.block_size": 256}


@pytest.fixture(autouse=True)
def data_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))


def qwen_config(**text):
    inner = config_json(architectures=[], model_type="qwen3_5_text", full_attention_interval=1, **text)
    return {"architectures": ["Qwen3_5ForConditionalGeneration"], "model_type": "qwen3_5", "text_config": inner}


def test_every_tensor_type_of_llama_cpp_is_known():
    """Fails when a new pin of llama.cpp adds one."""
    binding, library = pytest.importorskip("xllamacpp"), load_library()
    library.ggml_type_name.restype = ctypes.c_char_p
    for number in range(binding.ggml_type.GGML_TYPE_COUNT):
        name = library.ggml_type_name(number).decode().upper()
        if (block := library.ggml_blck_size(number)) and name != "Q8_1":  # That one is only for activations.
            kind, *sizes = tensor_types()[number]
            assert (kind.name, *sizes) == (name, block, library.ggml_type_size(number))


def test_q2_0_is_served_by_llama_cpp(tmp_path):
    pytest.importorskip("xllamacpp")
    import gguf

    kind = tensor_types()[42].kind
    with pytest.MonkeyPatch.context() as writing:
        writing.setattr(gguf, "GGMLQuantizationType", {"Q2_0": kind})
        writing.setitem(gguf.GGML_QUANT_SIZES, kind, (64, 18))
        path = popular_gguf(tmp_path, "qwen3-8b", "Q2_0")
    target = load_target(locate(str(path)), 512, 256, compute=Compute(threads=1))
    assert "llama.cpp" in target.profile.kernels and target.score([TreeRequest("s", [1, 2])])[0].row(0).std() > 0


def test_rotated_weights_are_refused_even_if_an_older_version_took_them(tmp_path):
    path = str(write_gguf(tmp_path / "m.gguf", fields=ROTATED))
    with pytest.MonkeyPatch.context() as older:
        older.setattr(gguf_files, "unsupported_key", lambda fields: "")
        older.setattr(conversion_cache, "JUDGED", 3)
        locate(path)
    with pytest.raises(UnsupportedModel, match=r"prism\.hadamard\.block_size"):
        locate(path)
    assert "prism.hadamard.block_size" in refusal({"general.architecture": "qwen35"} | ROTATED)


def test_notes_of_a_publisher_are_not_refused(tmp_path):
    notes = {"quantize.imatrix.file": "x", "acme.quantized_at": "today", "acme.hadamard": False}
    assert not locate(str(write_gguf(tmp_path / "m.gguf", fields=notes))).refusal


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("output_gate_type", "sigmoid"),
        ("attn_output_gate", False),
        ("is_causal", False),
        ("quantization", {"bits": 4}),
        ("compression_config", {"format": "int-quantized"}),
    ],
)
def test_a_setting_that_no_engine_implements_is_refused(name, value):
    pytest.importorskip("torch")
    from dsdpmodels import pytorch

    assert parse_config(qwen_config(output_gate_type="swish", attn_output_gate=True), "config.json").stack
    with pytest.raises(UnsupportedModel, match=f"{name} is"):
        parse_config(qwen_config(**{name: value}), "config.json")
    assert f"{name} is" in pytorch.refusal(qwen_config(**{name: value}))


@pytest.mark.parametrize(
    "name", ["language_model.model.layers.0.linear_attn.conv1d.weight", "model.layers.0.mlp.switch_mlp.up_proj.weight"]
)
def test_an_unquantised_mlx_folder_is_refused_before_loading(tmp_path, name):
    folder = write_folder(tmp_path / "model")
    (folder / "config.json").write_text(json.dumps(qwen_config()))
    save_file({name: np.zeros((8, 4, 1), np.float16)}, folder / "model.safetensors", {"format": "mlx"})
    with pytest.raises(UnsupportedModel, match="layout of MLX"):
        locate(str(folder))


def test_a_folder_stops_where_transformers_does_and_at_its_tokenizers_end(tmp_path):
    transformers, folder = pytest.importorskip("transformers"), write_folder(tmp_path / "model")
    for generation, outer, inner in itertools.product((None, 0, [4, 5]), (None, 6, [7, 8]), (9, [10, 11])):
        (folder / "config.json").write_text(json.dumps(qwen_config(eos_token_id=inner) | {"eos_token_id": outer}))
        if generation is None:
            theirs = transformers.GenerationConfig.from_model_config(transformers.AutoConfig.from_pretrained(folder))
        else:
            (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": generation}))
            theirs = transformers.GenerationConfig.from_pretrained(folder)
        assert set(Text(folder).eos_ids) == {2, *np.ravel(theirs.eos_token_id)}
