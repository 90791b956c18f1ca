"""Pulling and locating models, GGUF conversion, vocabularies and tokenization, with a mock hub on loopback."""

from __future__ import annotations

import hashlib
import json
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from huggingface_hub import constants

from dsdpmodels.base import TreeRequest, UnsupportedModel
from dsdpmodels.files import models_store
from dsdpmodels.files._builtin_models import Pullable
from dsdpmodels.files._hub.cache import HubName
from dsdpmodels.files.hf_files import from_bf16, read_safetensors
from dsdpmodels.files.models_store import ModelError, ModelFiles, locate, pull
from dsdpmodels.files.tokens import Text, vocabulary, vocabulary_of
from dsdpmodels.loading import load_target
from tests.support.hub_server import Hub, allow_only, serve_hub
from tests.support.tiny_llama import SMALL, random_weights, write_model

TEMPLATE = (
    "{% for m in messages %}<|s|>{{ m['content'] }}<|e|>{% endfor %}{% if add_generation_prompt %}<|s|>{% endif %}"
)


@pytest.fixture(autouse=True)
def data_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    return tmp_path / "home" / "models"


@pytest.fixture
def gguf(tmp_path: Path) -> Path:
    """A small Llama in GGUF, queries and keys interleaved as GGUF has them, with a byte-level tokenizer."""
    from gguf import GGUFWriter
    from tokenizers.pre_tokenizers import ByteLevel

    path = tmp_path / "small.gguf"
    writer = GGUFWriter(path, "llama")
    writer.add_block_count(SMALL["layers"])
    writer.add_context_length(512)
    writer.add_embedding_length(SMALL["hidden"])
    writer.add_feed_forward_length(SMALL["intermediate"])
    writer.add_head_count(SMALL["heads"])
    writer.add_head_count_kv(SMALL["kv_heads"])
    writer.add_key_length(SMALL["head_dim"])
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_rope_freq_base(10000.0)
    symbols = ["<|s|>", "<|e|>", *sorted(ByteLevel.alphabet())]
    merges = ["h e", "l l", "he ll"]
    symbols += [merge.replace(" ", "") for merge in merges]
    symbols += [f"unused{i}" for i in range(SMALL["vocab"] - len(symbols))]
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(symbols)
    writer.add_token_types([3, 3] + [1] * (len(symbols) - 2))
    writer.add_token_merges(merges)
    writer.add_bos_token_id(0)
    writer.add_eos_token_id(1)
    named = {"default": TEMPLATE, "tool_use": "hello{{ tools }}" + TEMPLATE}
    writer.add_chat_template([{"name": name, "template": text} for name, text in named.items()])
    names = {"embed_tokens": "token_embd", "input_layernorm": "attn_norm", "post_attention_layernorm": "ffn_norm"}
    names |= {f"{x}_proj": f"attn_{x}" for x in "qkv"} | {"o_proj": "attn_output", "model.norm": "output_norm"}
    names |= {f"{x}_proj": f"ffn_{x}" for x in ("gate", "up", "down")}
    for name, bits in random_weights(SMALL, 1).items():
        value = from_bf16(bits)
        part = next(short for long, short in names.items() if f"{long}.weight" in name)
        layer = f"blk.{name.split('.')[2]}." if "layers" in name else ""
        if part in ("attn_q", "attn_k"):
            heads = SMALL["heads" if part == "attn_q" else "kv_heads"]
            value = value.reshape(heads, 2, -1, value.shape[1]).swapaxes(1, 2).reshape(value.shape)
        writer.add_tensor(f"{layer}{part}.weight", np.ascontiguousarray(value))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    """A hub with the weights of the model "small", whose other files are bundled."""
    source = write_model(tmp_path / "hub" / "acme" / "small", SMALL)
    shipped = tmp_path / "shipped" / "small-model"
    shipped.mkdir(parents=True)
    for name in ("config.json", "tokenizer.json"):
        (source / name).rename(shipped / name)
    monkeypatch.setattr(models_store, "_shipped", lambda directory: tmp_path / "shipped" / directory)
    digest = hashlib.sha256((source / "model.safetensors").read_bytes()).hexdigest()
    weights = HubName("acme/small", "model.safetensors")
    entry = Pullable(weights, "abcdef", digest, "known by this", "small-model")
    monkeypatch.setitem(models_store.PULLABLE, "small", entry)
    with serve_hub(tmp_path / "hub") as server:
        allow_only(monkeypatch, server.url)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        yield server


def stored_names(data_directory: Path) -> list[str]:
    """Names in the data directory, but for locks."""
    return sorted(path.name for path in data_directory.parent.glob("*/*") if path.suffix != ".lock")


def test_pull_fetches_and_rounds_once(hub: Hub, data_directory: Path) -> None:
    with pytest.raises(ModelError, match="run `dsdp pull small`"):
        locate("small")
    stages: list[tuple[str, int, int]] = []
    files = pull("small", lambda *step: stages.append(step))
    assert files == locate("small") == ModelFiles("llama", "small", data_directory / "small-model")
    assert list(dict.fromkeys(stage for stage, _, _ in stages)) == ["downloading", "converting"]
    assert stages[-1][1] == stages[-1][2] > 1
    sent = hub.sent.copy()
    pull("small")
    assert hub.sent == sent == {"model.safetensors": (hub.folder / "acme/small/model.safetensors").stat().st_size}
    assert stored_names(data_directory) == ["small-model"], "no temporary files remain"
    whole, rounded = (
        read_safetensors(folder / "model.safetensors")
        for folder in (hub.folder / "acme/small", data_directory / "small-model")
    )
    assert list(whole) == list(rounded)
    for name, bits in rounded.items():
        blocks = from_bf16(bits).reshape(-1, 32) if bits.ndim == 2 else from_bf16(bits)[:, None]
        levels = 255 if "embed" in name else 16 if bits.ndim == 2 else 1
        assert max(len(set(block)) for block in blocks.tolist()) <= levels
        assert np.abs(from_bf16(bits) - from_bf16(whole[name])).max() <= np.abs(from_bf16(whole[name])).max() / 14


@pytest.fixture(scope="module")
def smollm2_folder() -> Path:
    """Resolved before `data_directory` replaces the run's data directory."""
    return locate("smollm2").directory


@pytest.mark.model
def test_smollm2_matches_version_0_1_0(smollm2_folder: Path) -> None:
    """That version converted the model from GGUF. Different weights would make the two versions incompatible."""
    digest = hashlib.sha256((smollm2_folder / "model.safetensors").read_bytes()).hexdigest()
    assert digest == "a0efc45b71d0592322e7ca97b04b681e59ac6b9d96cd7f1b4f60623ea7dd2b5b"


def test_an_interrupted_or_old_model_is_made_again(hub: Hub, data_directory: Path) -> None:
    target = data_directory / "small-model"
    target.mkdir(parents=True)
    (target / "config.json").write_text("{}")
    with pytest.raises(ModelError, match="dsdp pull"):
        locate("small")
    pull("small")
    assert load_target(locate("small")).vocab_size == SMALL["vocab"]


def test_download_resumes(hub: Hub, data_directory: Path) -> None:
    def killed(stage: str, done: int, total: int) -> None:
        if done > 50_000:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        pull("small", killed)
    (part,) = (data_directory.parent / "downloads").glob("*.incomplete")
    partial_size = part.stat().st_size
    assert partial_size > 0
    hub.sent.clear()
    pull("small")
    assert hub.sent["model.safetensors"] == (hub.folder / "acme/small/model.safetensors").stat().st_size - partial_size
    assert stored_names(data_directory) == ["small-model"]


def test_weights_in_the_cache_are_not_fetched_again(hub: Hub, tmp_path: Path, data_directory: Path) -> None:
    blob = tmp_path / "cache" / "models--acme--small" / "blobs" / models_store.PULLABLE["small"].weights
    blob.parent.mkdir(parents=True)
    shutil.copyfile(hub.folder / "acme/small/model.safetensors", blob)
    pull("small")
    assert not hub.sent and blob.is_file() and locate("small").path == data_directory / "small-model"


def test_wrong_bytes_are_refused(hub: Hub, data_directory: Path) -> None:
    hub.wrong.add("model.safetensors")
    with pytest.raises(ModelError, match=r"acme/small:model\.safetensors: .* failed its checksum"):
        pull("small")
    assert stored_names(data_directory) == []


def test_failed_download_reports_why(hub: Hub, data_directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ModelError, match="no model 'other' to pull"):
        pull("other")
    (hub.folder / "acme/small/model.safetensors").unlink()
    with pytest.raises(ModelError, match=r"acme/small:model\.safetensors: cannot be downloaded from http"):
        pull("small")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ModelError, match="is not downloaded, and HF_HUB_OFFLINE prevents downloading it"):
        pull("small")
    assert stored_names(data_directory) == []


def test_disk_space_is_checked_before_download(hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(models_store.PULLABLE, "small", replace(models_store.PULLABLE["small"], needs=1 << 60))
    with pytest.raises(ModelError, match=r"needs 1152921504\.6 GB, and .* GB left"):
        pull("small")
    assert not hub.sent


def test_gguf_gives_the_same_model_as_its_directory(gguf: Path, tmp_path: Path) -> None:
    files = locate(str(gguf))
    assert files.name == "small" and locate(str(gguf)).path == files.path
    reference = load_target(ModelFiles("llama", "model", write_model(tmp_path / "model", SMALL)))
    tokens = [int(t) for t in np.random.default_rng(0).integers(0, SMALL["vocab"], 30)]
    ours = load_target(files).score([TreeRequest("s", tokens)])[0].row(0)
    assert np.array_equal(ours, reference.score([TreeRequest("s", tokens)])[0].row(0))


def test_gguf_that_is_not_a_llama_or_not_a_gguf(tmp_path: Path, data_directory: Path) -> None:
    from gguf import GGUFWriter

    other = tmp_path / "other.gguf"
    writer = GGUFWriter(other, "mamba")
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.close()
    with pytest.raises(UnsupportedModel, match="architecture is 'mamba'"):
        locate(str(other))
    other.write_bytes(b"GGUF nonsense")
    with pytest.raises(UnsupportedModel, match="not a readable GGUF"):
        locate(str(other))
    assert list(data_directory.iterdir()) == []


def test_locate_reports_known_models(tmp_path: Path) -> None:
    assert locate("tm-1:v=64") == ModelFiles("tm-1", "tm-1", None, "v=64")
    assert locate("ngram") == ModelFiles("ngram", "ngram")
    with pytest.raises(ModelError, match=r"neither a known model nor an existing path.*smollm2, "):
        locate("smolm2")
    with pytest.raises(ModelError, match=r"has no config\.json"):
        locate(str(tmp_path))


def test_vocabulary_digest(tmp_path: Path) -> None:
    """The definition, spelled out: length and bytes of each raw entry in order of id, added tokens included."""
    tokenizer = {"model": {"vocab": {"b": 1, "a": 0}}, "added_tokens": [{"id": 2, "content": "é"}]}
    (tmp_path / "tokenizer.json").write_text(json.dumps(tokenizer))
    digest = hashlib.sha256(b"\0\0\0\1a\0\0\0\1b\0\0\0\2\xc3\xa9").digest()
    assert vocabulary(tmp_path) == (3, digest)
    files = ModelFiles("llama", "model", tmp_path)
    assert vocabulary_of(files) == vocabulary_of(ModelFiles("ngram", "ngram"), files) == (3, digest)
    decimals = b"".join(len(str(i)).to_bytes(4, "big") + str(i).encode() for i in range(16))
    assert vocabulary_of(locate("tm-1:v=16,a=5")) == (16, hashlib.sha256(decimals).digest())
    with pytest.raises(ModelError, match="name the target"):
        vocabulary_of(ModelFiles("ngram", "ngram"))
    (tmp_path / "tokenizer.json").unlink()
    with pytest.raises(UnsupportedModel, match=r"no tokenizer\.json"):
        vocabulary(tmp_path)


def test_chat_and_streams(gguf: Path) -> None:
    path = locate(str(gguf)).path
    assert path is not None
    text = Text(path)
    assert text.eos_ids == (1,)
    tool = {"type": "function", "function": {"name": "f", "parameters": {}}}
    assert text.decode(text.encode_chat([{"role": "user", "content": "x"}], [tool])) == f"hello{[tool]}x"
    ids = text.encode_chat([{"role": "user", "content": "hello 12 é"}])
    assert ids[0] == 0 and ids[-2:] == [1, 0] and text.decode(ids) == "hello 12 é"
    assert [text.decode([i]) for i in ids[1:3]] == ["hell", "o"]
    assert len(text.encode("12")) == 2
    rng = np.random.default_rng(0)
    for sample in ("plain words", "naïve – 日本語 🚲🏽 done", "tail 🚲"):
        ids, stream, shown, at = text.encode(sample), text.stream(), "", 0
        while at < len(ids):
            step = int(rng.integers(1, 4))
            shown += stream.push(ids[at : at + step])
            assert sample.startswith(shown)  # never a broken character
            at += step
        assert shown + stream.finish() == sample
    cut = text.stream()
    assert cut.push(text.encode("a🚲")[:-1]) + cut.finish() == "a\ufffd"
