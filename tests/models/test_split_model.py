"""A target split into pipeline stages has bit-identical logits for any split and any stage replacement."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from dsdpmodels.base import BadRequest, ContextFull, ModelError, TreeRequest
from dsdpmodels.compute import ONE_THREAD
from dsdpmodels.files.gguf_files import write_safetensors
from dsdpmodels.files.layer_names import needs_tensor
from dsdpmodels.files.models_store import ModelFiles, locate
from dsdpmodels.files.safetensors_files import read_tensors
from dsdpmodels.loading import load_head, load_stage, load_target
from dsdpmodels.parts._slots import SlotTable
from dsdpmodels.parts.split import PartMissing
from dsdproto.roles.work import RowsGiven, RowsWanted
from tests.models.batch_invariance import check_batch_invariance
from tests.models.pipelines import LocalPipeline
from tests.models.random_folders import write_random_model
from tests.models.reference_logits import quantised
from tests.support.tiny_gguf import llama_tensors, write_gguf
from tests.support.tiny_llama import ODD, SMALL, write_model


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))


def check_split(files: ModelFiles, split_layers: Sequence[int], layers: int, **sizes: int) -> LocalPipeline:
    """Check chains, trees, chunked prefill, batched sessions and rollbacks."""
    whole, pipeline = load_target(files, compute=ONE_THREAD), LocalPipeline(files, split_layers, layers, **sizes)
    assert pipeline.target.profile == whole.profile, "split and unsplit targets are interchangeable"
    assert check_batch_invariance(pipeline.target, whole, seed=1, rounds=8, longest=90) > 50  # type: ignore[arg-type]
    return pipeline


@pytest.mark.usual("two parts-four bits")
@pytest.mark.parametrize("options", ["", "q4"], ids=["sixteen bits", "four bits"])
@pytest.mark.parametrize("splits", [(1,), (1, 3)], ids=["two parts", "three parts"])
def test_logits_match_the_unsplit_model(tmp_path: Path, splits: Sequence[int], options: str) -> None:
    check_split(ModelFiles("llama", "random", write_model(tmp_path, SMALL), options=options), splits, 4, slots=300)


@pytest.mark.slow
def test_padded_width_and_overlapping_layers(tmp_path: Path) -> None:
    check_split(ModelFiles("llama", "random", write_model(tmp_path, ODD)), (2,), 3, more=1)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3", "mistral", "qwen2"])
def test_other_families(tmp_path: Path, family: str) -> None:
    pytest.importorskip("transformers")
    files = locate(str(write_random_model(family, tmp_path / family)))
    check_split(files, (1,), 2)


@pytest.mark.slow
@pytest.mark.parametrize("split_layer", [1, 2])
def test_mixed_quantization_stages_share_one_kv_format(tmp_path: Path, split_layer: int) -> None:
    """If any layer has four-bit weights, every part stores keys and values in 16 bits."""
    from gguf import GGMLQuantizationType

    matrices = {name: value for name, value in llama_tensors(layers=3).items() if value.ndim == 2}
    kinds = {name: "Q4_1" if name.startswith("blk.2.") else "Q8_0" for name in matrices}
    path = write_gguf(
        tmp_path / "mixed.gguf",
        layers=3,
        tensors={name: quantised(value, kinds[name]) for name, value in matrices.items()},
        raw={name: GGMLQuantizationType[kinds[name]] for name in matrices},
    )
    check_split(locate(str(path)), (split_layer,), 3)


def test_synthetic_model_can_be_split(tmp_path: Path) -> None:
    check_split(ModelFiles("tm-1", "tm-1", options="s=3"), (5, 6), 16, slots=600, more=2)


@pytest.mark.model
@pytest.mark.slow
@pytest.mark.parametrize("name", ["smollm2", "smollm2:q4"])
def test_smollm2(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()  # The model is in the data directory of the test run.
    files = locate(name)
    whole, pipeline = load_target(files, cache_tokens=512, compute=ONE_THREAD), LocalPipeline(files, (11, 21), 30, 512)
    assert pipeline.target.profile == whole.profile
    prompt = np.random.default_rng(4).integers(0, 49152, 40).tolist()
    while pipeline.target.prefill("s", prompt, 7) < len(prompt):
        pass
    request = TreeRequest("s", prompt, [5, 6, 7, 8, 9, 10], [0, 1, 1, 0, 4, 5])
    split_logits, whole_logits = (target.score([request])[0] for target in (pipeline.target, whole))
    assert all(split_logits.row(node).tobytes() == whole_logits.row(node).tobytes() for node in range(7))


def test_replacement_stage_is_restored(tmp_path: Path) -> None:
    """A new stage's KV cache is rebuilt by replaying each session's inputs when that session next runs."""
    files = ModelFiles("llama", "random", write_model(tmp_path, SMALL))
    whole, pipeline = load_target(files, compute=ONE_THREAD), LocalPipeline(files, (1, 2), 4)
    prompts = {key: np.random.default_rng(key).integers(0, 512, 60).tolist() for key in range(2)}
    draft = ([5, 6, 7], [0, 1, 1])

    def logits_match(key: int) -> bool:
        request = TreeRequest(key, prompts[key], *draft)
        split_logits, whole_logits = (target.score([request])[0] for target in (pipeline.target, whole))
        return all(split_logits.row(node).tobytes() == whole_logits.row(node).tobytes() for node in range(4))

    assert logits_match(0) and logits_match(1)
    for lost in ({0}, {1}, {0, 1}):
        for key in prompts:
            prompts[key] += [5, 6, 9]  # two of the draft, and another
        pipeline.lost, pipeline.work = set(lost), []
        assert logits_match(0)
        replayed = [(part, rows) for part, rows, needs_output in pipeline.work if not needs_output]
        assert replayed == [(part, len(prompts[0]) - 1) for part in sorted(lost)], (
            "no row of the other session, none twice"
        )
        pipeline.work.clear()
        assert logits_match(1)
        assert sum(not needs_output for *_, needs_output in pipeline.work) == len(lost)


def test_stage_is_lost_again_during_restore(tmp_path: Path) -> None:
    """The replay of 600 positions fails at its second chunk, and starts over."""
    files = ModelFiles("llama", "random", write_model(tmp_path, SMALL))
    whole, pipeline = load_target(files, compute=ONE_THREAD), LocalPipeline(files, (2,), 4)
    prompt = np.random.default_rng(3).integers(0, 512, 600).tolist()
    pipeline.target.prefill("s", prompt, 600)
    pipeline.lost, original_ask, restored_rows = {0}, pipeline.ask, []

    def ask(stage_request: RowsWanted) -> RowsGiven:
        if not stage_request.work.wanted:
            restored_rows.append(len(stage_request.work.slots))
            if len(restored_rows) == 2:
                pipeline.lost = {0}
        return original_ask(stage_request)

    pipeline.target._engine.model._ask = ask  # type: ignore[attr-defined]
    ours, theirs = (target.score([TreeRequest("s", [*prompt, 1])])[0].row(0) for target in (pipeline.target, whole))
    assert ours.tobytes() == theirs.tobytes() and restored_rows == [256, 256, 256, 256, 88]


def test_missing_stage_fails_dependent_sessions(tmp_path: Path) -> None:
    files = ModelFiles("llama", "random", write_model(tmp_path, SMALL))
    whole, pipeline = load_target(files, compute=ONE_THREAD), LocalPipeline(files, (2,), 4)
    model: Any = pipeline.target._engine.model  # type: ignore[attr-defined]
    request, original_ask = TreeRequest("s", [1, 2, 3], [4], [0]), model._ask
    pipeline.target.score([request])
    model._ask = lambda wanted: RowsGiven(b"", error="layers 2 to 4 lay on paul, which is gone")
    with pytest.raises(PartMissing, match="lay on paul"):
        pipeline.target.score([TreeRequest("s", [1, 2, 3, 4, 5])])
    model._ask = original_ask
    split_logits, whole_logits = (target.score([request])[0].row(1) for target in (pipeline.target, whole))
    assert split_logits.tobytes() == whole_logits.tobytes()


def test_stage_reads_only_its_own_tensors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The others may as well be missing from the file, as on a machine that fetched only its part."""
    whole = write_model(tmp_path / "whole", SMALL)
    expected = load_target(ModelFiles("llama", "random", whole), compute=ONE_THREAD)
    head = load_head(_copy_with_only_layers(whole, tmp_path / "head", range(2)), 2, ONE_THREAD)
    stage = load_stage(_copy_with_only_layers(whole, tmp_path / "stage", range(2, 4)), range(2, 4), ONE_THREAD)

    def ask(stage_request: RowsWanted) -> RowsGiven:
        return RowsGiven(stage.compute(stage_request.work.slots, stage_request.work.parents, stage_request.work.rows))

    target = head.target(stage.held.digests, 1, stage.held.slots, stage.held.max_context, ask)
    request = TreeRequest("s", [1, 2, 3])
    assert target.profile == expected.profile
    assert target.score([request])[0].row(0).tobytes() == expected.score([request])[0].row(0).tobytes()


def _copy_with_only_layers(model: Path, copy: Path, part: range) -> ModelFiles:
    """Copy the model, and zero every tensor that the layer range does not need."""
    shutil.copytree(model, copy)
    tensors = read_tensors(model / "model.safetensors")
    kept = {name: value if needs_tensor(name, part) else np.zeros_like(value) for name, value in tensors.items()}
    write_safetensors(copy / "model.safetensors", kept)
    return ModelFiles("llama", "random", copy)


@pytest.mark.parametrize(
    ("slots", "parents", "message"),
    [
        ([9], [9], "outside 0 to 7"), ([-1], [0], "outside 0 to 7"), ([1, 1], [1, 1], "the same slot"),
        ([2], [3], "nothing was computed"), ([2, 3], [3, 3], "nothing was computed"), ([], [], "at least one"),
        ([1], [], "one of each"),
    ],
)  # fmt: skip
def test_invalid_kv_slots_are_rejected(slots: list[int], parents: list[int], message: str) -> None:
    table = SlotTable(8, 4)
    table.put([0], [0])
    with pytest.raises(BadRequest, match=message):
        table.put(slots, parents)
    assert table.positions.tolist() == [0] + [-1] * 7


def test_a_path_is_no_longer_than_the_context() -> None:
    table = SlotTable(8, 3)
    assert table.put([4, 2, 7, 1], [4, 4, 2, 2]).tolist() == [0, 1, 2, 2]
    with pytest.raises(ContextFull, match="position 3 is beyond max_context 3"):
        table.put([0], [7])


def test_out_of_range_layers_are_rejected(tmp_path: Path) -> None:
    files = ModelFiles("llama", "random", write_model(tmp_path, SMALL))
    with pytest.raises(ModelError, match="has layers 0 to 4, not 2 to 5"):
        load_stage(files, range(2, 5))
