"""Hugging Face folders load as in transformers, or fail with an error that names the field, tensor or file."""

from __future__ import annotations

import json
import logging
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from dsdpmodels.base import ModelError, TreeRequest, UnsupportedModel
from dsdpmodels.files import rope
from dsdpmodels.files.hf_files import (
    FIRST,
    function_digest,
    parse_config,
    read_config,
    refusal,
    weights_digest,
)
from dsdpmodels.files.hf_weights import _rounding_is_lossy
from dsdpmodels.files.models_store import locate
from dsdpmodels.files.ollama_models import ollama_file
from dsdpmodels.files.tokens import Text
from dsdpmodels.loading import load_target
from tests.support.tiny_gguf import bfloat, write_gguf
from tests.support.tiny_hf import config_json, random_tensors, write_folder, write_tokenizer

PROMPT = [int(token) for token in np.random.default_rng(0).integers(0, 280, 120)]
ROPE = {"rope_type": "default", "rope_theta": 10000.0}
LLAMA3 = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
LINEAR = {"type": "linear", "factor": 4.0}


def our_logits(path: Path) -> np.ndarray:
    target = load_target(locate(str(path)), cache_tokens=256)
    return target.score([TreeRequest("s", PROMPT)])[0].row(0)


def transformers_logits(path: Path) -> np.ndarray:
    torch, transformers = pytest.importorskip("torch"), pytest.importorskip("transformers")
    model = transformers.AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
    with torch.inference_mode():
        return model(torch.tensor([PROMPT])).logits[0, -1].numpy()


def matches_transformers(path: Path) -> bool:
    expected, found = transformers_logits(path), our_logits(path)
    return bool(np.abs(found - expected[: len(found)]).max() < 0.02 * np.abs(expected).max())


FIELDS: dict[str, Any] = {
    "num_hidden_layers": 1, "head_dim": 16, "rms_norm_eps": 0.1, "hidden_act": "swish", "pretraining_tp": 2,
    "rope_theta": 500.0, "tie_word_embeddings": True, "max_position_embeddings": 512, "attention_dropout": 0.5,
    "initializer_range": 0.5, "use_cache": False, "rope_parameters": ROPE | {"rope_theta": 300.0}, "bos_token_id": 5,
    "eos_token_id": [2, 5], "pad_token_id": 3, "num_attention_heads": 4, "num_key_value_heads": 2,
}  # fmt: skip
REFUSED: dict[str, Any] = {"attention_bias": True, "mlp_bias": True, "hidden_act": "gelu"}
SIZES = {"vocab_size", "hidden_size", "intermediate_size"}
"""Changing these fields would not match the weights."""


@pytest.mark.usual(
    "num_hidden_layers", "rms_norm_eps", "hidden_act", "rope_theta", "rope_parameters", "tie_word_embeddings"
)
@pytest.mark.parametrize("field", FIELDS)
def test_config_fields_match_transformers(tmp_path: Path, field: str) -> None:
    assert matches_transformers(write_folder(tmp_path / "m", **{field: FIELDS[field]}))


@pytest.mark.parametrize("field", REFUSED)
def test_a_field_that_the_own_engine_lacks_is_named(tmp_path: Path, field: str) -> None:
    files = locate(str(write_folder(tmp_path / "m", **{field: REFUSED[field]})))
    assert files.kind == "hf" and field in files.refusal


def test_no_field_of_transformers_is_forgotten() -> None:
    transformers = pytest.importorskip("transformers")
    own = set(transformers.LlamaConfig().to_dict()) - set(transformers.PreTrainedConfig().to_dict())
    assert own <= {*FIELDS, *REFUSED, *SIZES}, "new config field: check whether the forward pass needs it"


@pytest.mark.parametrize(
    "fields",
    [
        {"rope_scaling": LINEAR},
        {"rope_scaling": LINEAR, "rope_parameters": ROPE},
        {"rope_scaling": LINEAR | {"rope_theta": 300.0}, "rope_theta": 500.0},
        {"rope_scaling": LLAMA3 | {"original_max_position_embeddings": 64}},
        {"rope_scaling": LLAMA3, "original_max_position_embeddings": 64},
        {"rope_scaling": LLAMA3 | {"original_max_position_embeddings": 32}, "original_max_position_embeddings": 64},
        {"rope_scaling": LLAMA3, "max_position_embeddings": 128},
        {"rope_parameters": ROPE | {"partial_rotary_factor": 1.0}, "rope_theta": None},
        {"rope_scaling": None, "rope_theta": None},
    ],
)
def test_ropes(tmp_path: Path, fields: dict[str, Any]) -> None:
    assert matches_transformers(write_folder(tmp_path / "m", **fields))


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"rope_scaling": {"type": "dynamic", "factor": 2.0}}, "rope_type is 'dynamic'"),
        ({"rope_scaling": LINEAR, "rope_parameters": ROPE | {"rope_theta": 5.0}}, "rope_theta 5.0 would be lost"),
        ({"rope_scaling": LINEAR | {"partial_rotary_factor": 0.5}}, "partial_rotary_factor is set"),
        ({"rope_scaling": {"type": "linear"}}, "missing or malformed field .*factor"),
        ({"rope_parameters": [1]}, "missing or malformed field"),
        ({"quantization_config": {"quant_method": "gptq"}}, "quantization_config is set"),
        ({"model_type": "mistral"}, "model_type is 'mistral'"),
        ({"num_hidden_layers": None}, "missing or malformed field .*num_hidden_layers"),
    ],
)
def test_refusals(fields: dict[str, Any], why: str) -> None:
    raw = {key: value for key, value in config_json(**fields).items() if value is not None}
    with pytest.raises(UnsupportedModel, match=f"config.json: .*{why}"):
        parse_config(raw, "config.json")


# ---------------------------------------------------------------- tensors and files


def save(path: Path, tensors: dict[str, Any]) -> None:
    from safetensors.numpy import save_file

    save_file(tensors, path, metadata={"format": "pt"})


def write_shards(directory: Path, seed: int = 0) -> None:
    """Replace model.safetensors with two shards and their index."""
    tensors = random_tensors(seed)
    names, places = sorted(tensors), {}
    for number, part in enumerate((names[::2], names[1::2]), 1):
        file = f"model-0000{number}-of-00002.safetensors"
        save(directory / file, {name: tensors[name] for name in part})
        places |= dict.fromkeys(part, file)
    (directory / "model.safetensors.index.json").write_text(json.dumps({"weight_map": places}))
    (directory / "model.safetensors").unlink()


def test_a_head_of_its_own_counts_though_the_configuration_ties_it(tmp_path: Path) -> None:
    tied, untied = (write_folder(tmp_path / str(flag), tie_word_embeddings=flag) for flag in (True, False))
    assert np.array_equal(our_logits(tied), our_logits(untied)) and matches_transformers(tied)


def test_missing_head_uses_the_embedding_and_is_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = write_folder(tmp_path / "m", tie_word_embeddings=False)
    save(path / "model.safetensors", {k: v for k, v in random_tensors().items() if k != "lm_head.weight"})
    alone = our_logits(path)
    assert "no lm_head.weight" in caplog.text
    (path / "config.json").write_text(json.dumps(config_json(tie_word_embeddings=True)))
    caplog.clear()
    assert np.array_equal(our_logits(path), alone) and not caplog.text and matches_transformers(path)


@pytest.mark.parametrize(
    "name", ["model.layers.0.self_attn.masked_bias", "model.layers.0.self_attn.rotary_emb.inv_freq"]
)
def test_tensors_that_no_forward_reads(tmp_path: Path, name: str) -> None:
    plain, path = write_folder(tmp_path / "plain"), write_folder(tmp_path / "m")
    save(
        path / "model.safetensors", random_tensors() | {name: np.array([True] if "mask" in name else [1.0], np.float32)}
    )
    assert np.array_equal(our_logits(path), our_logits(plain))
    save(path / "model.safetensors", random_tensors() | {"counter": np.ones(3, np.uint8)})
    assert np.array_equal(our_logits(path), our_logits(plain))


def test_a_tensor_that_would_be_left_out_is_refused(tmp_path: Path) -> None:
    path = write_folder(tmp_path / "m")
    save(
        path / "model.safetensors", random_tensors() | {"model.layers.0.self_attn.q_proj.bias": np.ones(64, np.float32)}
    )
    files = locate(str(path))
    assert files.kind == "hf" and "'model.layers.0.self_attn.q_proj.bias'" in files.refusal


@pytest.mark.parametrize("kind", [np.float32, np.float16, np.float64])
def test_lossy_rounding_is_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture, kind: type) -> None:
    path = write_folder(tmp_path / "m")
    caplog.set_level(logging.WARNING)
    save(path / "model.safetensors", {name: value.astype(kind) for name, value in random_tensors().items()})
    exact = our_logits(path)
    assert not caplog.text
    save(path / "model.safetensors", {name: (value * 1.003).astype(kind) for name, value in random_tensors().items()})
    assert not np.array_equal(our_logits(path), exact)
    assert caplog.messages == [f"m: weights in {np.dtype(kind)} are rounded to bfloat16"]


@pytest.mark.parametrize("bit", range(32))
def test_one_bit_makes_rounding_lossy_as_in_pytorch(bit):
    torch = pytest.importorskip("torch")
    print("seed", bit)
    rng = np.random.default_rng(bit)
    tensor = bfloat(rng, 5, 7)
    tensor.view(np.uint32)[rng.integers(5), rng.integers(7)] ^= 1 << bit
    rounded = torch.from_numpy(tensor).bfloat16().float().numpy()
    assert _rounding_is_lossy(tensor) == (not np.array_equal(rounded, tensor)) == (bit < 16)


def test_index_selects_weight_files(tmp_path: Path) -> None:
    plain, path = write_folder(tmp_path / "plain"), write_folder(tmp_path / "m")
    other = write_folder(tmp_path / "other", seed=1)
    shutil.copy(other / "model.safetensors", path / "model_old.safetensors")
    assert np.array_equal(our_logits(path), our_logits(plain))
    write_shards(path)
    shutil.copy(other / "model.safetensors", path / "model.safetensors")
    assert np.array_equal(our_logits(path), our_logits(plain))
    (path / "config.json").write_text(
        json.dumps(config_json(architectures=["Ernie4_5ForCausalLM"], model_type="ernie4_5"))
    )
    with pytest.raises(UnsupportedModel, match=r"has both model\.safetensors and the parts"):
        locate(str(path))  # transformers would take the other file


APPLE_DOUBLE = b"\0\5\x16\7".ljust(4096, b"\0")
"""What macOS writes beside each file on an exFAT drive."""


def test_leftover_files_are_ignored(tmp_path: Path) -> None:
    plain, path = write_folder(tmp_path / "plain"), write_folder(tmp_path / "m")
    (path / "additional_chat_templates").mkdir()
    for name in ("._weights.safetensors", "additional_chat_templates/._tool_use.jinja"):
        (path / name).write_bytes(APPLE_DOUBLE)
    (index := path / "model.safetensors.index.json").write_text('{"weight_map": {"a": "model-1-of-2.safetensors"}}')
    assert np.array_equal(our_logits(path), our_logits(plain))
    index.unlink()
    (path / "model.safetensors").rename(path / "weights.safetensors")
    assert np.array_equal(our_logits(path), our_logits(plain))
    assert Text(path).chats == Text(plain).chats


def test_the_advice_for_a_folder_of_gguf_files_names_a_model(tmp_path: Path) -> None:
    for name in ("._tiny.gguf", "tiny.gguf"):
        (tmp_path / name).write_bytes(APPLE_DOUBLE)
    with pytest.raises(ModelError, match=r"with 1 \.gguf file.*[/\\]tiny\.gguf$"):
        locate(str(tmp_path))


def test_sharded_weights(tmp_path: Path) -> None:
    plain, path = write_folder(tmp_path / "plain"), write_folder(tmp_path / "m")
    write_shards(path)
    index, second = path / "model.safetensors.index.json", path / "model-00002-of-00002.safetensors"
    places = json.loads(index.read_text())
    index.unlink()
    assert np.array_equal(our_logits(path), our_logits(plain)), "a full set of shards loads without an index"
    second.rename(tmp_path / "away")
    with pytest.raises(UnsupportedModel, match="found 1 of 2 parts"):
        our_logits(path)
    other = path / "model-00002-of-00003.safetensors"
    other.write_bytes((tmp_path / "away").read_bytes())
    with pytest.raises(UnsupportedModel, match="Move the others away"):
        our_logits(path)
    other.unlink()
    index.write_text(json.dumps(places))
    with pytest.raises(UnsupportedModel, match=r"model-00002-of-00002\.safetensors missing, but listed"):
        our_logits(path)
    index.write_text(json.dumps({"weight_map": {"x": "../plain/model.safetensors"}}))
    with pytest.raises(UnsupportedModel, match="outside of the directory"):
        our_logits(path)


def test_tokenizer_file_with_a_bom(tmp_path: Path) -> None:
    write_tokenizer(tmp_path)
    expected = Text(tmp_path).encode("the hello")
    whole = (tmp_path / "tokenizer.json").read_bytes()
    (tmp_path / "tokenizer.json").write_bytes(b"\xef\xbb\xbf" + whole)
    assert Text(tmp_path).encode("the hello") == expected


def test_tokens_without_text_are_not_decoded_again_and_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_tokenizer(tmp_path)
    text, decoded = Text(tmp_path), [0]
    whole = text.decode

    def decode(ids: Sequence[int]) -> str:
        decoded[0] += len(ids)
        return whole(ids)

    monkeypatch.setattr(text, "decode", decode)
    stream, hello = text.stream(), text.encode("the hello", begin=False)
    for number in [*[1] * 500, *hello, *[1] * 500]:
        stream.push([number])
    assert decoded[0] < 100
    (byte,) = (number for number in range(300) if text._tokenizer.id_to_token(number) == "<0xF0>")
    for _ in range(1000):
        stream.push([byte])
    assert decoded[0] < 200_000, "invalid UTF-8 must not be decoded repeatedly"
    stream = text.stream()
    assert "".join(stream.push([number]) for number in (1, *hello, 1)) == "the hello"


def test_eos_id_outside_the_vocabulary_is_ignored(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    write_folder(tmp_path, eos_token_id=[2, 50279, -1])
    assert Text(tmp_path).eos_ids == (2,)
    assert "eos_token_id [-1, 50279] is not in the vocabulary" in caplog.text


def test_gguf_folder_requires_a_file_name(tmp_path: Path) -> None:
    """LM Studio has a folder for each model."""
    folder = tmp_path / "publisher/model"
    folder.mkdir(parents=True)
    write_gguf(folder / "m.gguf")
    with pytest.raises(ModelError, match=r"choose one, such as .*publisher/model/m\.gguf"):
        locate(str(folder))


def test_an_adapter_of_ollama_is_not_left_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path))
    kinds = {"model": "sha256:a", "adapter": "sha256:b"}
    layers = [{"mediaType": f"application/vnd.ollama.image.{kind}", "digest": kinds[kind]} for kind in kinds]
    manifest = tmp_path / "manifests/registry.ollama.ai/library/mine/latest"
    manifest.parent.mkdir(parents=True)
    manifest.write_text(json.dumps({"layers": layers[:1]}))
    assert ollama_file("mine").name == "sha256-a"
    manifest.write_text(json.dumps({"layers": layers}))
    with pytest.raises(UnsupportedModel, match="has an adapter"):
        ollama_file("mine")


def test_ambiguous_weights_lfs_pointers_and_adapters_are_rejected(tmp_path: Path) -> None:
    path = write_folder(tmp_path / "m")
    (path / "model.safetensors").rename(path / "one.safetensors")
    assert refusal(path) == ""
    shutil.copy(path / "one.safetensors", path / "two.safetensors")
    with pytest.raises(UnsupportedModel, match=r"which of one\.safetensors, two\.safetensors is the model\?"):
        our_logits(path)
    (path / "model.safetensors").write_text("version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 9\n")
    with pytest.raises(UnsupportedModel, match="run `git lfs pull`"):
        our_logits(path)
    (path / "adapter_config.json").write_text("{}")
    with pytest.raises(UnsupportedModel, match="merge it into the weights"):
        locate(str(write_folder(path)))


# ---------------------------------------------------------------- the numeric profile


def test_different_computations_have_different_profiles(tmp_path: Path) -> None:
    """S-16: the digest covers exactly the config fields that the forward pass uses."""
    weights = {"model.norm.weight": np.ones(4, np.uint16)}

    def digest(**fields: Any) -> str:
        return function_digest(parse_config(config_json(**fields), "here"), weights)

    other = [
        {"rope_theta": 500.0},
        {"rms_norm_eps": 1e-6},
        {"head_dim": 32},
        {"rope_scaling": LINEAR},
        {"num_hidden_layers": 1},
    ]
    assert len({digest(), *(digest(**fields) for fields in other)}) == len(other) + 1
    same = [{"max_position_embeddings": 9}, {"tie_word_embeddings": True}, {"eos_token_id": 5}, {"hidden_act": "swish"}]
    assert {digest(**fields) for fields in same} == {digest()}
    assert function_digest(FIRST, weights) == weights_digest(weights), "the original model keeps its digest"


@pytest.mark.model
def test_smollm2_keeps_its_profile() -> None:
    path = locate("smollm2").path
    assert path is not None and read_config(path) == FIRST


# ---------------------------------------------------------------- rope


def test_angles_are_computed_to_the_last_place() -> None:
    mpmath = pytest.importorskip("mpmath")
    rng = np.random.default_rng(0)
    angles = np.concatenate([rng.random(300) * 131072, np.arange(1, 200) * 97 * np.pi / 2, [0.0]])
    with mpmath.workprec(200):
        for function, values in zip((mpmath.sin, mpmath.cos), rope._sine_and_cosine(angles)):
            for angle, value in zip(angles, values):
                expected = function(mpmath.mpf(float(angle)))
                assert abs(mpmath.mpf(float(value)) - expected) <= abs(expected) * 2**-50


def test_powers_are_rounded_correctly() -> None:
    mpmath = pytest.importorskip("mpmath")
    for theta, size in ((474000.0, 64), (10000.0, 128), (500000.0, 96)):
        with mpmath.workprec(200):
            expected = [float(mpmath.mpf(theta) ** mpmath.mpf(-i / size)) for i in range(0, size, 2)]
        assert list(rope._powers(theta, size)) == expected


def test_rope_tables_of_known_models_are_unchanged(tmp_path: Path) -> None:
    """The expected values are NumPy's on common hardware."""
    for theta in (10000.0, 100000.0, 500000.0):
        frequency = theta ** -(np.arange(0, 64, 2) / 64)
        angle = np.arange(2048.0)[:, None] * frequency
        cosine, sine = rope.tables({"rope_type": "default", "rope_theta": theta}, 64, 2048)
        assert np.abs(cosine - np.cos(angle)).max() < 6e-8 and np.abs(sine - np.sin(angle)).max() < 6e-8
