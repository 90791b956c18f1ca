"""A transformers model split across machines has the same logits as the unsplit model on the same hardware."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from dsdpmodels._engine_selection import TORCH
from dsdpmodels.base import BadRequest, TreeRequest, UnsupportedModel, promises_bits
from dsdpmodels.compute import Compute
from dsdpmodels.files.layer_names import needs_tensor
from dsdpmodels.files.models_store import ModelError, ModelFiles, locate
from dsdpmodels.loading import layers_of, load_head, load_stage, load_target
from dsdproto.policy._layer_split import LayerRange
from dsdproto.roles.layout import build_layout, fits
from dsdproto.roles.work import (
    LayersDone,
    RowsGiven,
    RowsWanted,
    ScoreItem,
    SeatWork,
    VerifyDone,
    VerifyWork,
)
from dsdproto.wire.messages import Sampling
from reference_nodes.runtime.executors import VerifyExecutor
from reference_nodes.runtime.stage_loading import LoadedHead, LoadedStage, load_layer_range
from tests.models.batch_invariance import check_batch_invariance
from tests.models.pipelines import LocalPipeline
from tests.models.random_folders import write_random_model

COMPUTE = Compute(threads=1, engine=TORCH, cache_tokens=900, max_context=600)
GREEDY = Sampling(method=0, temperature=0, top_k=0, top_p=65536, seed=1)
LAYER_TYPES = ["sliding_attention", "full_attention", "sliding_attention"]
FAMILIES: dict[str, dict[str, Any]] = {
    "gemma3_text": {"num_hidden_layers": 3, "layer_types": LAYER_TYPES, "tie_word_embeddings": True},
    "qwen3_moe": {},
    "gpt2": {"n_layer": 3}, "gpt_oss": {"num_hidden_layers": 4}, "gemma2": {}, "llama": {}, "mixtral": {}, "phi3": {},
}  # fmt: skip


def make_pipeline(files: ModelFiles, *split_layers: int) -> LocalPipeline:
    """Run a split model in this process, with a new stage at each given layer index and 900 KV cache slots."""
    return LocalPipeline(files, split_layers, layers_of(files), 900, compute=COMPUTE)


@pytest.mark.usual("qwen3_moe")
@pytest.mark.parametrize("family", FAMILIES)
def test_logits_match_the_unsplit_model(tmp_path: Path, family: str) -> None:
    """Batched draft chains and trees match with sliding windows, tied or scaled embeddings, and MoE layers."""
    files = locate(str(write_random_model(family, tmp_path, **FAMILIES[family])))
    whole, pipeline = load_target(files, compute=COMPUTE), make_pipeline(files, 1)
    assert check_batch_invariance(pipeline.target, whole, seed=1, rounds=2, largest=4, longest=40) > 4  # type: ignore[arg-type]
    assert not pipeline.target.profile.identical and whole.profile.identical, "other machines may have other kernels"
    digests = pipeline.stages[0].held.digests
    again = pipeline.head.target(digests, 1, *pipeline.limits, pipeline.ask)
    assert pipeline.target.profile != again.profile, "each pipeline has a unique profile"


@pytest.mark.slow
def test_replacing_a_stage_preserves_logits(tmp_path: Path) -> None:
    """Logits stay bit-identical when the second or third machine is replaced by one with an empty KV cache."""
    files = locate(str(write_random_model("qwen3", tmp_path, num_hidden_layers=4)))
    whole, pipeline = load_target(files, compute=COMPUTE), make_pipeline(files, 1, 2)
    prompt = np.random.default_rng(2).integers(0, 500, 70).tolist()
    for replaced in (set(), {0}, {1}):
        prompt += [5, 6]
        pipeline.lost = set(replaced)
        actual, expected = (
            target.score([TreeRequest("s", prompt, [7, 8], [0, 0])])[0] for target in (pipeline.target, whole)
        )
        assert all(actual.row(node).tobytes() == expected.row(node).tobytes() for node in range(3))


@pytest.mark.slow
def test_stage_reads_only_its_own_tensors(tmp_path: Path) -> None:
    """Logits stay the same if each machine's checkpoint has zeros for the tensors that it should not need."""
    folder = write_random_model("llama", tmp_path / "whole", num_hidden_layers=4, tie_word_embeddings=True)
    expected = load_target(locate(str(folder)), compute=COMPUTE)
    head = load_head(locate(str(copy_with_only_layers(folder, tmp_path / "head", range(2)))), 2, COMPUTE)
    stage = load_stage(
        locate(str(copy_with_only_layers(folder, tmp_path / "stage", range(2, 4)))), range(2, 4), COMPUTE
    )
    assert head.held.text == stage.held.text and len(stage.held.digests) == 2
    model: Any = stage._model  # type: ignore[attr-defined]
    size, layer = (sum(each.numel() for each in part.parameters()) for part in (model._head, model._loaded[2]))
    assert size < 2.8 * layer, "the stage holds only its own layer"
    pipeline = make_pipeline(locate(str(folder)), 2)
    pipeline.stages = [stage]
    target = head.target(stage.held.digests, 1, *pipeline.limits, pipeline.ask)
    stage.make_room(*pipeline.limits)  # Allocate its KV cache.
    request = TreeRequest("s", [1, 2, 3])
    assert target.score([request])[0].row(0).tobytes() == expected.score([request])[0].row(0).tobytes()


def copy_with_only_layers(model: Path, copy: Path, part: range) -> Path:
    """Copy the model, and zero every tensor that the layer range does not need."""
    shutil.copytree(model, copy)
    tensors = load_file(model / "model.safetensors")
    kept = {name: value if needs_tensor(name, part) else np.zeros_like(value) for name, value in tensors.items()}
    save_file(kept, copy / "model.safetensors", {"format": "pt"})
    return copy


@pytest.mark.slow
def test_unsplittable_model_is_rejected(tmp_path: Path) -> None:
    files = locate(str(write_random_model("llama", tmp_path)))
    with pytest.raises(ModelError, match=r"llama\.cpp was chosen"):
        load_stage(files, range(1, 2), Compute(engine="llama.cpp"))
    stage = load_stage(files, range(1, 2), COMPUTE)
    with pytest.raises(BadRequest, match="7 bytes for 1 rows"):
        stage.compute([0], [0], bytes(7))
    builtin = load_stage(files, range(1, 2), Compute(threads=1))
    assert builtin.held.text != stage.held.text, "stages of different engines have different profile texts"


def test_layers_with_extra_inputs_cannot_be_split(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Patch Llama to pass a token embedding to every layer, as Gemma 3n does."""
    from transformers.models.llama.modeling_llama import LlamaDecoderLayer, LlamaModel

    original, plain = LlamaModel.forward, LlamaDecoderLayer.forward

    def forward(self: Any, input_ids: Any = None, **more: Any) -> Any:
        return original(self, input_ids, **more, extra=self.embed_tokens(input_ids))

    monkeypatch.setattr(LlamaModel, "forward", forward)
    monkeypatch.setattr(LlamaDecoderLayer, "forward", lambda self, x, extra=None, **more: plain(self, x, **more))
    with pytest.raises(UnsupportedModel, match="need more than the previous layer's output"):
        load_head(locate(str(write_random_model("llama", tmp_path))), 1, COMPUTE)


@pytest.mark.slow
def test_loaded_head_and_stage_match_the_unsplit_model(tmp_path: Path) -> None:
    """Interleaved forward passes of two sessions produce the same tokens as the unsplit model."""
    name = str(write_random_model("qwen3", tmp_path))
    head, stage = (load_layer_range(name, layers, lambda text: None, COMPUTE) for layers in ("0:1", "1:"))
    assert isinstance(head, LoadedHead) and isinstance(stage, LoadedStage)
    assert fits(head.own, stage.offer, None)
    layout = build_layout(head.own, [(LayerRange(1, 1, 2), stage.offer)])
    _, offer = head.whole(layout)
    assert not promises_bits(offer.profile_text or "") and len(offer.profile_text or "") <= 512
    assert stage.executor.run(SeatWork(1, 2, layout.slots, layout.max_context)) is None
    work = {key: VerifyWork((ScoreItem(key, (7, 8, key), (5,), (0,), GREEDY, (), 9),), None, ()) for key in range(2)}
    found = {key: head.executor.run(each) for key, each in work.items()}
    whole = VerifyExecutor(load_target(locate(name), compute=COMPUTE))
    # Relay the first machine's hidden states to the second machine, and its output back.
    for key, request in found.items():
        assert isinstance(request, RowsWanted)
        rows = stage.executor.run(request.work)
        assert isinstance(rows, LayersDone)
        done = head.executor.run(RowsGiven(rows.rows, forward=request.forward))
        assert isinstance(done, VerifyDone) and done.walks == whole.run(work[key]).walks
