"""Which models and how many layers are offloaded to a mock GPU."""

from __future__ import annotations

import math
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from dsdpmodels import _engine_selection, _memory_check, _model_info, memory
from dsdpmodels._engine_selection import LLAMA_CPP, OWN, TORCH, choose
from dsdpmodels._gpu import benchmark as _gpu_benchmark
from dsdpmodels._gpu import placement as _gpu_placement
from dsdpmodels._gpu.benchmark import Times
from dsdpmodels._gpu.detection import Card
from dsdpmodels._memory_account import LayerSize, ModelSize, usable_gpu_bytes
from dsdpmodels.base import NumericProfile, TreeRequest
from dsdpmodels.compute import NO_GPU, Compute
from dsdpmodels.engines import _llamacpp, _own
from dsdpmodels.files._gguf.conversion_cache import write_metadata
from dsdpmodels.files._gguf.export import write_gguf as export
from dsdpmodels.files.hf_files import read_config, read_weights, weights_digest
from dsdpmodels.files.models_store import ModelFiles, locate
from dsdpmodels.llamacpp.exported import gguf_of
from dsdpmodels.loading import load_stage, load_target
from dsdproto.registry import Role
from reference_nodes.cli.engine_report import determinism_warning
from reference_nodes.control import benchmark
from reference_nodes.draft_models.sizes import Size
from tests.models.popular_gguf import LAYOUTS, popular_gguf
from tests.support.tiny_gguf import write_gguf
from tests.support.tiny_hf import write_folder

pytest.importorskip("xllamacpp")
AUTO, GB = Compute(), 10**9
LARGE = {"Q8_0": 8 * GB}
"""The weight sizes of a model that is not downloaded."""


@pytest.fixture(autouse=True)
def gpu(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[SimpleNamespace]:
    """A mock llama.cpp GPU: 4 times as fast as the built-in engine, and 10 times as fast as llama.cpp on the CPU."""
    gpu = SimpleNamespace(name="G", free=16 * GB, shared=False, times=Times(1, 10, 4), engines={LLAMA_CPP}, races=[])
    monkeypatch.delenv(NO_GPU)
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(memory, "free_bytes", lambda: 64 * GB)
    monkeypatch.setattr(memory, "reachable_bytes", lambda: 64 * GB)
    # Replace the GPU-versus-CPU benchmark, and record its calls.
    monkeypatch.setattr(_gpu_placement, "race", lambda *args: gpu.races.append(args) or gpu.times)

    def card(margin: int | None, *_: object) -> Card:
        return Card(gpu.name, gpu.free, gpu.shared, "1", usable_gpu_bytes(gpu.free, margin))

    for engine in (LLAMA_CPP, TORCH):
        monkeypatch.setitem(_engine_selection.FINDS_GPU, engine, lambda engine=engine: engine in gpu.engines)
        monkeypatch.setitem(_gpu_placement.GPU_FINDERS, engine, partial(card, 0 if engine == TORCH else None))
    yield gpu
    _gpu_benchmark._cached_times.cache_clear()


@pytest.fixture
def folder(tmp_path: Path) -> ModelFiles:
    return locate(str(write_folder(tmp_path / "m")))


@pytest.fixture
def remote(folder: ModelFiles) -> ModelFiles:
    """A Llama GGUF model with only its configuration available locally."""
    (folder.directory / "model.safetensors").unlink()
    return replace(folder, gguf=Path("elsewhere.gguf"))


def test_a_gpu_keeps_images_and_a_cpu_choice_says_that_they_are_lost(tmp_path):
    files = replace(locate(str(write_gguf(tmp_path / "m.gguf"))), kind="gguf", refusal="it is no Llama")
    on_gpu, on_cpu = choose(files, AUTO), choose(files, Compute(device="cpu"))
    (tmp_path / "mmproj-F16.gguf").touch()
    assert choose(files, AUTO) == on_gpu and on_gpu.reads_images(AUTO)
    assert choose(files, Compute(device="cpu")).why == f"{on_cpu.why}; this engine does not read images"


@pytest.mark.parametrize(("name", "shared"), [("CUDA0 RTX 3060", False), ("MTL0 Apple M4", True)])
def test_a_dedicated_gpu_or_metal_is_used_without_a_benchmark(remote, gpu, name, shared):
    gpu.name, gpu.shared, gpu.free, gpu.times = name, shared, 4 * GB, Times(20, 10, 1)
    assert choose(remote, AUTO, LARGE).engine == LLAMA_CPP and not gpu.races
    gpu.free = GB
    assert choose(remote, AUTO, LARGE).engine == OWN, "hardly any of it fits"


def test_a_drafter_uses_the_gpu_only_if_all_of_it_fits(remote, gpu):
    write_metadata(remote.directory, {"contents": LARGE})
    assert _engine_selection.choose_for_drafter(remote, AUTO).on_gpu == 1
    gpu.free = 8 * GB
    assert _engine_selection.choose_for_drafter(remote, AUTO).engine == OWN


def test_a_file_that_llama_cpp_would_misread_stays_on_the_cpu(tmp_path):
    layout = replace(LAYOUTS["gemma-3-12b"], keys={"attention.sliding_window": 32, "rope.local.freq_base": 500.0})
    assert choose(locate(str(popular_gguf(tmp_path, "gemma", "F32", layout))), AUTO).engine == OWN


def test_every_llama_format_is_offloaded(folder: ModelFiles, tmp_path: Path, gpu: Any) -> None:
    gpu.shared = True
    for files in (folder, replace(folder, options="q4"), locate(str(write_gguf(tmp_path / "m.gguf")))):
        found = choose(files, AUTO)
        assert (found.engine, found.on_gpu, found.why) == (LLAMA_CPP, 1.0, "the model fits on the GPU G")
        assert choose(files, Compute(device="cpu")).engine == choose(files, Compute(OWN)).engine == OWN
        assert choose(files, Compute(device="cuda")).engine == LLAMA_CPP
    assert [four_bits for *_, four_bits in gpu.races] == [False, True, False]


def test_the_variable_keeps_it_on_the_cpu(folder: ModelFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(NO_GPU, "1")
    assert choose(folder, AUTO).engine == OWN and choose(folder, Compute(LLAMA_CPP)).compute(AUTO).device == "cpu"
    assert choose(folder, Compute(device="cuda")).on_gpu == 1


def test_model_unsupported_by_llama_cpp_stays_on_cpu(tmp_path: Path) -> None:
    files = locate(str(write_folder(tmp_path / "m", rope_scaling={"rope_type": "linear", "factor": 2.0})))
    found = choose(files, AUTO)
    assert found.engine == OWN and "can't run it on the GPU" in found.why and "ORG/NAME-GGUF" in found.why


@pytest.mark.parametrize(("seconds", "message"), [(20, "was measured to take 5.0 times as long"), (math.inf, "failed")])
def test_slow_integrated_gpu_is_not_used(
    folder: ModelFiles, gpu: Any, monkeypatch: pytest.MonkeyPatch, seconds: float, message: str
) -> None:
    gpu.shared, gpu.times = True, Times(seconds, 10, 4)
    found = choose(folder, AUTO)
    assert found.engine == OWN and f"the GPU G {message}" in found.why and "`--device cuda`" in found.why
    monkeypatch.setattr(_llamacpp, "load_target", lambda request: request.compute.device)
    assert load_target(folder, compute=Compute(LLAMA_CPP)) == "cpu"
    assert load_target(folder, compute=Compute(device="cuda")) == "cuda"


def test_partial_offload_is_used_when_faster(remote: ModelFiles, gpu: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    gpu.shared = True
    other = replace(remote, kind="gguf", refusal="it is no Llama")
    for free, files, engine, share in (
        (9 * GB, remote, LLAMA_CPP, 0.87),
        (4 * GB, remote, OWN, 0),  # partial offload would be slower than the built-in engine
        (4 * GB, other, LLAMA_CPP, 0.29),
        (0, other, LLAMA_CPP, 0),
    ):
        gpu.free = free
        found = choose(files, AUTO, LARGE)
        # If nothing is offloaded, the engine must be told to stay on the CPU.
        assert (found.engine, round(found.on_gpu, 2), found.gpu_left) == (engine, share, not share)
        assert "GPU" in found.why
    gpu.free, gpu.shared = 9 * GB, False
    assert _memory_check.ModelToLoad(remote, LARGE, "m").mapped() == pytest.approx(0.13 * 8.5 * GB, rel=0.05)
    monkeypatch.setattr(memory, "free_bytes", lambda: GB // 2)
    assert choose(remote, AUTO, LARGE).engine == OWN, "the built-in engine can split it across machines"


def test_pytorch_takes_a_model_whole_or_not_at_all(
    remote: ModelFiles, gpu: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_gpu_placement, "_size", lambda *_: ModelSize((LayerSize(8 * GB, GB),)))
    files, gpu.engines = replace(remote, gguf=None, kind="hf", refusal="it is no Llama"), {TORCH}
    assert choose(files, AUTO).on_gpu == 1
    gpu.free = 9 * GB
    found = choose(files, AUTO)
    assert found.compute(AUTO).device == "cpu" and "needs 9.5 GB on the GPU, where 9.0 GB are free" in found.why


def test_stages_keep_to_one_engine(folder: ModelFiles, gpu: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_own, "load_stage", lambda request, part: OWN)
    assert load_stage(folder, range(1)) == OWN
    gpu.engines, qwen = {TORCH, LLAMA_CPP}, replace(folder, architecture="Qwen3ForCausalLM")
    found = [choose(files, AUTO, in_part=True).engine for files in (folder, qwen, replace(qwen, options="q4"))]
    assert found == [OWN, TORCH, OWN]


def test_gpu_benchmark_is_cached_unless_it_crashes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    crash = subprocess.CalledProcessError(-6, "race", stderr="out of memory\n")
    results = [crash, Times(1, 2, 3), subprocess.TimeoutExpired("race", 1), Times(4, 5, 6)]

    def fake_benchmark(*_: object) -> Times:
        if isinstance(found := results.pop(0), Exception):
            raise found
        return found

    def gpu_time_after_restart(card: str, hidden: int) -> float:
        _gpu_benchmark._cached_times.cache_clear()
        return _gpu_benchmark.race(LLAMA_CPP, card, hidden, False).gpu

    monkeypatch.setattr(_gpu_benchmark, "_time_in_subprocess", fake_benchmark)
    assert [gpu_time_after_restart("G", hidden) for hidden in (4096, 4096, 8192)] == [math.inf, 1, 1]
    assert [gpu_time_after_restart("software", 4096) for _ in range(2)] == [math.inf] * 2
    for file in (tmp_path / "home" / "probes").iterdir():
        file.write_text('{"gpu": "fast"}')
    assert gpu_time_after_restart("G", 4096) == 4


def test_the_file_for_llama_cpp_is_made_once_listed_and_removed(folder: ModelFiles, tmp_path: Path) -> None:
    messages: list[str] = []
    four, name = locate(f"{folder.path}:q4"), str(folder.path)
    files = [gguf_of(each, messages.append) for each in (folder, four, folder)]
    assert len(messages) == 2 and files[0] == files[2] and files[1].stat().st_size < files[0].stat().st_size / 2
    one = Compute(threads=1, cache_tokens=512, max_context=256)
    targets = [load_target(each, compute=one) for each in (folder, four)]
    whole, rounded = (target.score([TreeRequest("s", [5, 6, 7])])[0].row(0) for target in targets)
    assert "Q4_1" in targets[1].profile.dtype and np.corrcoef(whole, rounded)[0, 1] > 0.9
    assert {name, f"{name}:q4"} <= {model.name for model in _model_info.stored()}
    _model_info.remove(name)
    assert not any(file.exists() for file in files)
    weights = read_weights(folder.directory)
    earlier = tmp_path / "home" / "models" / f"exported-{weights_digest(weights)[:16]}.gguf"
    export(earlier, read_config(folder.directory), weights, None, "BF16")
    assert gguf_of(folder) == earlier


def test_joining_machine_is_rated_by_its_gpu(remote: ModelFiles, gpu: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The cluster's model is a GGUF file on the hub, whose size is known only from its name."""
    forecast, timed, messages = import_module("reference_nodes.draft_models.forecast"), [], list[str]()
    write_metadata(remote.directory, {"text_of": "acme/Big-8B-GGUF"})
    monkeypatch.setattr(benchmark, "locate_text", lambda name: ModelFiles("hf", name, remote.path))
    monkeypatch.setattr(benchmark, "size_of", lambda name: Size(8 * GB, 8 * GB, 8.5))
    monkeypatch.setattr(benchmark, "free_bytes", lambda: 2 * GB)
    monkeypatch.setattr(forecast, "write_dummy", lambda *_: 8 * GB)
    monkeypatch.setattr(forecast, "dummy_for", lambda *_: None)
    monkeypatch.setattr(forecast, "_load_dummy", lambda files, compute: timed.append(compute.engine) or compute.device)
    monkeypatch.setattr(forecast, "_seconds", lambda device, drafts: 0.1 if device == "cpu" else 0.01)
    whole = benchmark.forward_here("m", AUTO, messages.append).seconds
    assert timed == [LLAMA_CPP] and messages[-1].endswith("100% of the model on G")
    gpu.free = 9 * GB
    assert benchmark.forward_here("m", AUTO, messages.append).seconds == pytest.approx(whole * (0.87 + 1.3), rel=0.03)
    gpu.shared = True
    assert benchmark.forward_here("m", AUTO, messages.append).seconds == math.inf and "2.0 GB are free" in messages[-1]
    assert benchmark.forward_here("m", Compute(device="cpu"), messages.append).seconds == math.inf


@pytest.mark.parametrize(
    ("kernels", "device", "advice"),
    [("llama.cpp", "auto", "`--device cpu`"), ("torch 2", "cuda", "DSDP_EQUAL_BITS=1"), ("torch 2", "cpu", "own")],
)
def test_missing_batch_invariance_gives_a_warning(kernels: str, device: str, advice: str) -> None:
    def warning(identical: bool) -> str:
        text = NumericProfile("w", "d", kernels, identical=identical).text
        hello = SimpleNamespace(models=[SimpleNamespace(role=Role.VERIFIER, profile_text=text)])
        config = SimpleNamespace(layers=None, pooled=False, compute=Compute(device=device))
        node: Any = SimpleNamespace(hello=hello, config=config)
        return determinism_warning(node)

    assert warning(True) == "" and all(
        part in warning(False) for part in ("not guaranteed", "target's own choice", advice)
    )
