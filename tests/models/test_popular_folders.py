"""The PyTorch engine on popular architectures: hybrids, vision models and quantized weights.

Recurrent models roll back by restoring a checkpoint and replaying logged inputs.
"""

from __future__ import annotations

import copy
import json
import sys
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from dsdplab.bench.random_models import VOCABULARY
from dsdpmodels import _memory_check, memory
from dsdpmodels._engine_selection import TORCH
from dsdpmodels.base import ExpandRequest, TreeRequest, UnsupportedModel, state_form
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles, locate
from dsdpmodels.loading import layers_of
from dsdpmodels.pytorch import (
    _support,
    load_draft,
    load_stage,
    load_target,
    loading,
    model,
    refusal,
    state_bytes,
    weight_bytes,
)
from dsdpmodels.pytorch.check import probe_batch_sizes
from tests.models.pipelines import LocalPipeline
from tests.models.popular_folders import HYBRIDS, KINDS, UNSPLITTABLE, config_of, load_reference_model, write
from tests.models.random_folders import write_random_model
from tests.models.random_scenarios import prefill_in_chunks, run_scenario

COMPUTE = Compute(threads=1, engine=TORCH, cache_tokens=9000, max_context=600)
Folders = Callable[[str], Path]


def for_models(names: Any, *usual: str) -> Any:
    """Parametrize over ``names``. Those not in `usual` run only in `make slow`."""
    every = [name if name in usual else pytest.param(name, marks=pytest.mark.slow) for name in names]
    return pytest.mark.parametrize("name", every)


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> Folders:
    root = tmp_path_factory.mktemp("popular")
    return lambda name: root / name if (root / name).exists() else write(name, root / name)


@pytest.fixture(autouse=True)
def force_float32(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Rounding to 16 bits would hide most differences."""
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    for module in (loading, _support):
        monkeypatch.setattr(module, "precision", lambda stored, device: torch.float32)


def files_of(folder: Path) -> ModelFiles:
    return ModelFiles("hf", "tiny", folder)


def target_of(folder: Path, threads: int = 1, cache_tokens: int | None = 900, max_context: int = 600) -> Any:
    return load_target(files_of(folder), Compute(threads=threads), cache_tokens, max_context)


def draft_of(folder: Path, cache_tokens: int | None = 900, max_context: int = 600) -> Any:
    """Load as a draft model, which has the target's logits but skips the slow probe."""
    return load_draft(files_of(folder), COMPUTE, cache_tokens, max_context)


@pytest.mark.usual("nemotron-3-nano", "gpt-oss-20b")
@for_models(KINDS, "qwen3.6-35b-a3b-fp8", "nemotron-3-nano", "inkling-2-mini", "gpt-oss-20b", "devstral-small-2")
def test_logits_are_those_of_transformers(folders: Folders, name: str) -> None:
    """Beyond the windows and the indexer's budget, from checkpoints and by replay. Also checks the support verdict."""
    folder, text = folders(name), np.random.default_rng(5).integers(20, VOCABULARY, 75).tolist()
    whole, draft, config = load_reference_model(name, folder), draft_of(folder), config_of(folder)
    with torch.inference_mode():
        expected = whole(input_ids=torch.tensor([text]), use_cache=False).logits[0].numpy()
    for length in (40, 71, 68):
        (found,) = draft.expand([ExpandRequest("s", text[:length], text[length:][:4], range(4), range(5))])
        for at, row in enumerate(found, length - 1):
            assert np.linalg.norm(row.logits - expected[at]) < 1e-4 * np.linalg.norm(expected[at])
    loaded = draft._engine.model
    assert refusal(config) == "" and state_bytes(config) == (loaded.position_bytes, loaded.session_bytes)
    held = {*loaded._decoder.parameters(), *loaded._head.parameters()}
    text_weights = {*whole.get_decoder().parameters(), *whole.get_output_embeddings().parameters()}
    assert (
        weight_bytes(config) == sum(weight.nbytes for weight in held) == sum(weight.nbytes for weight in text_weights)
    )


def test_memory_check_counts_unpacked_weights(folders: Folders, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = folders("gpt-oss-20b")
    for reading in ("free_bytes", "reachable_bytes"):
        monkeypatch.setattr(memory, reading, lambda: weight_bytes(config_of(folder)))
    with pytest.raises(_memory_check.InsufficientMemory):
        _memory_check.check_memory([_memory_check.estimate_from_headers(locate(str(folder)), "m")])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qwen3.8-flash-next", "inkling-2-mini"])
def test_beyond_one_bucket_of_the_attention(folders: Folders, name: str) -> None:
    text = np.random.default_rng(6).integers(20, VOCABULARY, 300).tolist()
    text[-2] = VOCABULARY - 1  # n-grams restart at this token
    with torch.inference_mode():
        expected = load_reference_model(name, folders(name))(input_ids=torch.tensor([text]), use_cache=False).logits[
            0, -1
        ]
    ((found,),) = draft_of(folders(name)).expand([ExpandRequest("s", text)])
    assert np.linalg.norm(found.logits - expected.numpy()) < 1e-4 * np.linalg.norm(found.logits)


def clone_target(target: Any) -> Any:
    """Another verifier of the same model, with a cache of its own."""
    other = copy.copy(target._engine.model)
    other.reserve(other.slots, 3)
    return type(target)(target.name, other, other, target.vocab_size, target.profile, target.max_rows)


@pytest.mark.slow
@for_models(KINDS, "qwen3.6-35b-a3b")
def test_logits_match_target_only_decoding(folders: Folders, name: str) -> None:
    target = target_of(folders(name))
    assert target.profile.identical and state_form(target) is None
    run_scenario([target, clone_target(target)], clone_target(target), rows=30, seed=1, longest=50)


@pytest.mark.campaign
@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("precision", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("name", HYBRIDS)
def test_ten_thousand_rows(folders: Folders, monkeypatch: Any, name: str, precision: Any, threads: int) -> None:
    """For each number of threads."""
    monkeypatch.setattr(loading, "precision", lambda stored, device: precision)
    target = target_of(folders(name), threads)
    assert target.profile.identical
    run_scenario(
        [target, clone_target(target)],
        clone_target(target),
        rows=560,
        seed=len(name) + 100 * threads + precision.itemsize,
    )


@pytest.mark.campaign
@pytest.mark.parametrize("threads", [2, 3])
def test_layers_so_wide_that_threads_share_them(tmp_path: Path, threads: int) -> None:
    sizes = {"hidden_size": 1024, "intermediate_size": 2200, "linear_key_head_dim": 128, "linear_value_head_dim": 128}
    target = target_of(write("qwen3.8-27b", tmp_path, initializer_range=0.03, **sizes), threads)
    assert target.profile.identical
    run_scenario([target, clone_target(target)], clone_target(target), rows=300, seed=threads)


@pytest.mark.slow
@for_models([name for name in KINDS if name not in UNSPLITTABLE and KINDS[name].family != "mamba2"], "qwen3.8-27b")
def test_split_model_survives_a_lost_stage(folders: Folders, name: str) -> None:
    files, rng = locate(str(folders(name))), np.random.default_rng(1)
    group = LocalPipeline(files, [2], layers_of(files), 9000, compute=COMPUTE)

    def drop_stage() -> None:
        group.lost = {0} if rng.random() < 0.3 else set()

    run_scenario([group.target], target_of(folders(name)), rows=20, seed=2, longest=50, meanwhile=drop_stage)


@pytest.mark.slow
def test_stage_checkpoints_match_the_head(folders: Folders) -> None:
    """So a prefix that the head reports as cached needs no catch-up, although only one node has attention."""
    files, prompt = locate(str(folders("nemotron-3-nano"))), np.random.default_rng(1).integers(0, 500, 150).tolist()
    group = LocalPipeline(files, [1, 2], layers_of(files), 9000, compute=COMPUTE)
    target: Any = group.target
    prefill_in_chunks(target, "one", prompt, 64)
    group.lost = {1}
    for length in range(1, 200, 4):  # until the input log has lost the prompt's end
        target.score([TreeRequest("one", prompt + [7] * length, [7, 7, 8], range(3))])
    target.rename("one", "two")
    group.work.clear()
    target.score([TreeRequest("two", prompt[:-3] + [9] * 10)])
    assert [rows for _, rows, _ in group.work] == [13 + 10] * 2 and target.max_sessions == 3
    assert [stage._model.trail.recomputed for stage in group.stages] == [0, 0]


@for_models(UNSPLITTABLE)
def test_unsplittable_model_gets_advice(folders: Folders, name: str) -> None:
    with pytest.raises(UnsupportedModel, match="without --layers"):
        load_stage(files_of(folders(name)), range(2, 4), COMPUTE, 900, 600)


def test_probe_detects_gate_errors_in_odd_sized_passes(folders: Folders, monkeypatch: pytest.MonkeyPatch) -> None:
    """Kernels differ by CPU, so inject the fault: perturb the last row's decay in odd-sized passes of over 17 rows.

    It barely affects that row, and none of the previously probed sizes triggers it.
    """
    loaded = draft_of(folders("qwen3.8-27b"))._engine.model
    softplus = torch.nn.functional.softplus

    def uneven(gates: torch.Tensor) -> torch.Tensor:
        found = softplus(gates)
        if gates.ndim == 3 and gates.shape[1] > 17 and gates.shape[1] % 2:
            found[0, -1] *= 1 + 2**-20
        return found

    monkeypatch.setattr(torch.nn.functional, "softplus", uneven)
    assert probe_batch_sizes(loaded, 32, cpu=False)[0].floor == 32


@pytest.mark.parametrize("matmul", [torch.nn.functional.linear, lambda rows, weight: rows @ weight.T])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32], ids=str)
def test_small_bfloat16_products_are_batch_invariant(matmul: Any, dtype: Any) -> None:
    seeded = torch.Generator().manual_seed(1)
    rows, weight = (torch.randn(count, 64, generator=seeded).to(dtype) for count in (6000, 16))
    with model.BatchInvariantMode(torch.bfloat16):
        found = [torch.cat([matmul(some, weight) for some in rows.split(size)]) for size in (2, 30)]
    assert found[0].equal(found[1])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qwen3.8-27b", "qwen3.6-35b-a3b", "glm-4.7-flash"])
def test_batch_invariance_holds_for_any_gates(folders: Folders, monkeypatch: Any, name: str) -> None:
    """The probe detects batch-dependent recurrent gates. A router's sigmoid differs too rarely to detect, so GLM's
    batch invariance relies on `WholeVectors`.
    """
    if name != "glm-4.7-flash":
        monkeypatch.setattr(model, "BatchInvariantMode", nullcontext)
    target = target_of(folders(name))
    if target.profile.identical:
        run_scenario([target], clone_target(target), rows=150, seed=3, longest=60)


@pytest.mark.slow
def test_the_probe_of_a_deep_model_computes_a_quarter_of_it(tmp_path: Path) -> None:
    """Version 0.3.0 computed 42 forwards of 248 rows together, with all layers."""
    kinds = (["conv"] * 2 + ["full_attention"]) * 4
    loaded = draft_of(write("lfm2.5-8b-a1b", tmp_path, num_hidden_layers=12, layer_types=kinds))._engine.model
    rows: list[int] = []
    for layer in loaded._decoder.layers:
        layer.ffn_norm.register_forward_pre_hook(lambda _, given: rows.append(given[0].shape[1]))
    assert probe_batch_sizes(loaded, 32, cpu=True)[0].floor is not None
    assert len(rows) <= 12 * 18 and sum(rows) <= 12 * 248


def test_other_transformers_users_are_unaffected(folders: Folders) -> None:
    whole, ids = load_reference_model("nemotron-3-nano", folders("nemotron-3-nano")), torch.arange(20, 40)[None]
    family = vars(sys.modules[type(whole).__module__])
    names, before = dict(family), whole(input_ids=ids).logits
    draft_of(folders("nemotron-3-nano"))
    assert family == names and whole(input_ids=ids).logits.equal(before)


def test_states_and_context_fit_in_memory(folders: Folders, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = folders("nemotron-3-nano")
    position, session = state_bytes(config_of(folder))
    for budget, context, sessions in (
        (1000 * position + session, 1000 - memory.DRAFT_POSITIONS, 1),
        (40 * session, 4096, 10),
    ):
        monkeypatch.setattr(memory, "free_bytes", lambda free=int(budget / memory.CACHE_SHARE) + 9: free)
        engine = draft_of(folder, None, 32768)._engine
        assert engine.model.max_context == context and sessions <= engine.max_sessions <= 20
        assert engine.capacity * position + engine.max_sessions * session <= budget


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"quantization_config": {"quant_method": "awq", "bits": 4}}, "quantised with awq"),
        ({"quantization_config": {"quant_method": "modelopt"}}, "quantised with modelopt"),
        ({"quantization_config": {"bits": 4, "group_size": 64}}, "MLX"),
        ({"quantization_config": "fp8"}, "not a configuration"),
        ({"model_type": "mamba"}, "gives different logits"),
        ({"model_type": ["llama"]}, "does not know"),
        ({"num_hidden_layers": 10**9}, "more than 1024 layers"),
        ({"hidden_size": "wide"}, "not a configuration"),
    ],
)
def test_rejection_matches_loading_and_suggests_a_command(folders: Folders, changes: Any, why: str) -> None:
    folder = folders("llama-3.1-8b")
    before = config_of(folder)
    reason = refusal(before | changes)
    assert why in reason and "--model ORG/NAME-GGUF" in reason
    (folder / "config.json").write_text(json.dumps(before | changes))
    try:
        with pytest.raises(UnsupportedModel) as caught:
            draft_of(folder)
    finally:
        (folder / "config.json").write_text(json.dumps(before))
    assert str(caught.value).endswith(reason)


@pytest.mark.slow
def test_the_sizes_of_a_real_model_come_from_its_configuration() -> None:
    """Qwen3.8-27B: 16 layers with attention, 48 with a state of 48 x 128 x 128 numbers."""
    text = {"hidden_size": 5120, "intermediate_size": 17408, "num_hidden_layers": 64, "num_attention_heads": 24}
    config = {"model_type": "qwen3_5", "text_config": text | {"linear_num_value_heads": 48, "num_key_value_heads": 4}}
    checkpoint, step = 48 * 4 * (48 * 128 * 128 + 3 * 10240), 48 * 4 * (2 * 10240 + 2 * 48)
    position, session = state_bytes(config)
    assert position == 4 * (16 * 2 * 4 * 256 + 5120) and 1 <= session / (7 * checkpoint + 64 * step) < 1.2
    assert round(weight_bytes(config) / 4e9) == 27


def test_text_tensors_are_required_and_vision_tensors_are_not(tmp_path: Path) -> None:
    folder = write("gemma-4-31b", tmp_path)
    tensors = {name: value.clone() for name, value in load_file(folder / "model.safetensors").items()}
    tensors = {name: value for name, value in tensors.items() if "vision" not in name}
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    draft_of(folder)
    del tensors["model.language_model.norm.weight"]
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    with pytest.raises(UnsupportedModel, match=r"missing: model\.language_model\.norm"):
        draft_of(folder)


def test_a_module_that_attends_twice_keeps_both_values(tmp_path: Path) -> None:
    """The check at load, which takes two forwards, would refuse it otherwise."""
    draft_of(write_random_model("diffllama", tmp_path))
