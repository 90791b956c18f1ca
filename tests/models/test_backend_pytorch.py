"""The PyTorch engine on small random models: batch invariance, parity with transformers, and unsupported models."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, Gemma3Config

from dsdplab.bench.random_models import FAMILIES, SHAPE, VOCABULARY, write_folder, write_tokenizer
from dsdpmodels.base import (
    NOT_IDENTICAL,
    ContextFull,
    ExpandRequest,
    TargetBackend,
    TreeRequest,
    UnsupportedModel,
)
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelError, ModelFiles
from dsdpmodels.pytorch import attention, devices, load_draft, load_target
from tests.models.batch_invariance import check_batch_invariance
from tests.models.random_folders import write_random_model
from tests.support.samples import sampled

ONE_THREAD = Compute(threads=1)
DEFAULT_FAMILIES = ("qwen3",)
"""Families in the default run. Later tests cover sliding windows, and test_popular_folders.py covers a mixture."""


def families(*usual: str) -> Any:
    """All families; those that are not named here in `make slow` only."""
    every = [family if family in usual else pytest.param(family, marks=pytest.mark.slow) for family in FAMILIES]
    return pytest.mark.parametrize("family", every)


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The folder of a family's random model, written when first asked for."""
    made: dict[str, Path] = {}

    def folder(family: str) -> Path:
        if family not in made:
            made[family] = write_random_model(family, tmp_path_factory.mktemp(family))
        return made[family]

    return folder


def target_of(folder: Path, cache_tokens: int = 4000, compute: Compute = ONE_THREAD) -> Any:
    return load_target(ModelFiles("hf", "random", folder), compute, cache_tokens, 1024)


def greedy(target: TargetBackend, prompt: list[int], count: int) -> list[int]:
    stream = list(prompt)
    for _ in range(count):
        stream.append(int(target.score([TreeRequest("greedy", stream)])[0].row(0).argmax()))
    target.release("greedy")
    return stream[len(prompt) :]


def test_build_without_mkldnn_uses_float32(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.backends.mkldnn, "is_available", lambda: False)
    monkeypatch.setattr(torch.ops, "mkldnn", None)  # as in PyTorch for macOS
    assert devices.precision(torch.bfloat16, torch.device("cpu")) is torch.float32


@families(*DEFAULT_FAMILIES)
def test_logits_match_sequential_decoding(folders: Any, family: str) -> None:
    """Four sessions with random trees, prefill in odd chunks, rollbacks, evictions."""
    target = target_of(folders(family), cache_tokens=120)
    assert target.profile.identical
    assert check_batch_invariance(target, target_of(folders(family)), seed=1, rounds=3, largest=4, longest=30) > 8


@pytest.mark.slow
@pytest.mark.parametrize("family", sampled(FAMILIES, "qwen3", "gpt_oss", "qwen3_5_text"))
def test_long_sequences_match_sequential_decoding(folders: Any, family: str) -> None:
    target = target_of(folders(family), cache_tokens=900)
    assert check_batch_invariance(target, target_of(folders(family)), seed=3, rounds=12, longest=400) > 100


def test_grouped_query_attention_is_batch_invariant_with_threads(tmp_path: Path) -> None:
    """As in SmolLM2. PyTorch's buffers are then unaligned."""
    folder = write_random_model("llama", tmp_path, num_attention_heads=6, hidden_size=384)
    assert target_of(folder, compute=Compute(threads=2)).profile.identical


@pytest.mark.slow
@pytest.mark.parametrize("threads", [2, 4])
def test_threaded_logits_match_sequential_decoding(folders: Any, threads: int) -> None:
    """Threads split the matrix products, so identical bits require more rows."""
    several = Compute(threads=threads)
    target = target_of(folders("qwen3"), cache_tokens=180, compute=several)
    assert target.profile.identical and f"threads={threads}\n" in target.profile.text
    assert (
        check_batch_invariance(target, target_of(folders("qwen3"), compute=several), seed=1, rounds=6, longest=90) > 30
    )


@families("gemma3_text")
def test_tokens_are_those_that_transformers_generates(folders: Any, family: str) -> None:
    """Over 300 positions: beyond the windows, and beyond one bucket of the attention."""
    prompt = np.random.default_rng(5).integers(0, VOCABULARY, 270).tolist()
    model = AutoModelForCausalLM.from_pretrained(folders(family)).eval()
    expected = model.generate(torch.tensor([prompt]), max_new_tokens=12, do_sample=False)[0, len(prompt) :].tolist()
    assert greedy(target_of(folders(family)), prompt, 12) == expected


def test_vision_model_serves_text(tmp_path: Path) -> None:
    """Gemma 3 from 4 billion parameters on: its decoder is inside a larger model."""
    text = SHAPE | FAMILIES["gemma3_text"] | {"num_hidden_layers": 2}
    vision = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    size = {"image_size": 28, "patch_size": 14}
    config = Gemma3Config(text_config=text, vision_config=vision | size, mm_tokens_per_image=4)
    write_folder(AutoModelForCausalLM.from_config(config), tmp_path)
    target = target_of(tmp_path)
    assert target.profile.identical and len(greedy(target, [1, 2, 3], 4)) == 4


@pytest.mark.slow
def test_bfloat16_is_batch_invariant(tmp_path: Path) -> None:
    from dsdpmodels.pytorch import loading

    folder = write_random_model("qwen3", tmp_path)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loading, "precision", lambda stored, device: torch.bfloat16)
        target, reference = target_of(folder, cache_tokens=180), target_of(folder)
    assert "dtype=bfloat16" in target.profile.text
    assert check_batch_invariance(target, reference, seed=2, rounds=3, largest=4, longest=30) > 8


def test_drafter_matches_the_target(folders: Any) -> None:
    files = ModelFiles("hf", "random", folders("qwen3"))
    target, draft = target_of(folders("qwen3")), load_draft(files, ONE_THREAD, 1000, 512)
    (rows,) = target.score([TreeRequest("s", [5, 6, 7], [8], [0])])
    ((first, second),) = draft.expand([ExpandRequest("s", [5, 6, 7], [8], [0], [0, 1])])
    assert first.ids is None and np.allclose(first.logits, rows.row(0), atol=1e-4)
    assert int(second.logits.argmax()) == int(rows.row(1).argmax())


@pytest.mark.slow
def test_the_profile_names_weights_and_configuration(folders: Any, tmp_path: Path) -> None:
    known = target_of(folders("qwen3")).profile
    assert known == target_of(folders("qwen3")).profile
    changed = [
        write_random_model("qwen3", tmp_path / "weights", seed=2),
        write_random_model("qwen3", tmp_path / "rope", rope_parameters={"rope_type": "default", "rope_theta": 5e5}),
    ]
    found = {target_of(folder).profile.weights for folder in changed}
    assert len(found | {known.weights}) == 3
    same = write_random_model("qwen3", tmp_path / "same", eos_token_id=3)
    assert target_of(same).profile == known


def test_batch_dependent_kernels_claim_no_profile(folders: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """An example is attention as one matrix product for all rows that share a path."""

    def products(queries: Any, keys: Any, values: Any, seen: Any, scaling: float) -> Any:
        scores = (queries @ keys.transpose(1, 2)) * scaling
        return scores.masked_fill(~seen, -torch.inf).softmax(-1) @ values

    monkeypatch.setattr(attention, "_fused", products)
    profile = target_of(folders("qwen3")).profile
    assert not profile.identical and NOT_IDENTICAL in profile.text and "answers" not in profile.text


def test_a_padded_vocabulary_is_cut(tmp_path: Path) -> None:
    target = target_of(write_random_model("qwen2", tmp_path, vocab_size=VOCABULARY + 88))
    assert target.vocab_size == VOCABULARY == len(target.score([TreeRequest("s", [1])])[0].row(0))
    target_of_less = write_random_model("qwen2", tmp_path / "less", vocab_size=VOCABULARY - 1)
    with pytest.raises(UnsupportedModel, match="don't belong together"):
        target_of(target_of_less)


def test_longrope_keeps_a_context_limit_at_its_original_length(tmp_path: Path) -> None:
    rope = {"rope_type": "longrope", "rope_theta": 1e4, "short_factor": [1.0] * 32, "long_factor": [4.0] * 32}
    folder = write_random_model("phi3", tmp_path, rope_parameters=rope, original_max_position_embeddings=64)
    target = load_target(ModelFiles("hf", "random", folder), ONE_THREAD, 4000, 64)
    assert target.max_context == 64
    with pytest.raises(ContextFull):
        target.score([TreeRequest("s", [1] * 60, [2] * 5, range(5))])
    assert target.cached("s", [1] * 60) == 0


@pytest.mark.parametrize(
    ("family", "changes", "why"),
    [
        ("mamba", {"num_hidden_layers": 1}, "earlier tokens outside of attention"),
        ("llama4_text", {"num_local_experts": 2, "intermediate_size_mlp": 64}, "draft tree: chunked_attention"),
        ("bloom", {"n_layer": 1}, "does not go through"),
        ("bert", {}, "earlier tokens outside of attention"),
        ("stablelm", {}, "does not pass keyword arguments to"),
    ],
)
def test_families_that_cannot_follow_a_tree_are_refused(tmp_path: Path, family: str, changes: Any, why: str) -> None:
    with pytest.raises(UnsupportedModel, match=why) as caught:
        target_of(write_random_model(family, tmp_path, **changes))
    assert family in str(caught.value).lower()


def test_folders_that_are_not_whole_are_refused(tmp_path: Path) -> None:
    def broken(name: str, change: Any) -> Path:
        folder = write_random_model("qwen2", tmp_path / name)
        config = json.loads((folder / "config.json").read_text())
        change(folder, config)
        (folder / "config.json").write_text(json.dumps(config))
        return folder

    def unsafe(folder: Path, config: Any) -> None:
        (folder / "model.safetensors").rename(folder / "pytorch_model.bin")

    cases = {
        "no [*].safetensors": unsafe,
        "tensors are missing: model.layers.2": lambda folder, config: config.update(
            num_hidden_layers=3, layer_types=None
        ),
        "would be left out: model.layers.1": lambda folder, config: config.update(
            num_hidden_layers=1, layer_types=None
        ),
        "other shapes": lambda folder, config: config.update(intermediate_size=128),
        "does not know the model type 'own'.* never run": lambda folder, config: config.update(
            model_type="own", auto_map={"AutoModelForCausalLM": "own.Own"}
        ),
        "not a causal language model": lambda folder, config: config.update(model_type="vit"),
    }
    for number, (why, change) in enumerate(cases.items()):
        with pytest.raises(UnsupportedModel, match=why):
            target_of(broken(str(number), change))


def test_devices_that_are_not_there(folders: Any) -> None:
    if torch.cuda.is_available():
        pytest.skip("there is one")
    with pytest.raises(ModelError, match="finds only"):
        target_of(folders("qwen3"), compute=Compute(device="cuda:3"))


def test_a_folder_without_a_tokenizer(tmp_path: Path) -> None:
    folder = write_random_model("qwen2", tmp_path)
    (folder / "tokenizer.json").unlink()
    with pytest.raises(UnsupportedModel, match=r"no tokenizer\.json"):
        target_of(folder)
    write_tokenizer(folder)
    assert target_of(folder).vocab_size == VOCABULARY
