"""`dsdp bench engines` gives each engine the same weights, measures every setting and compares adjacent runs."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from dsdplab.bench import _engine_adapters, _head, _head_cost, _random_families, engines, random_llama
from dsdplab.bench._engine_adapters import (
    BUILTIN_4BIT,
    BUILTIN_16BIT,
    ENGINES_4BIT,
    ENGINES_16BIT,
    LARGE_WEIGHTS_BYTES,
    LLAMACPP_4BIT,
    LLAMACPP_16BIT,
    TORCH,
    ensure_gguf,
    split_by_memory,
)
from dsdplab.bench._random_families import FAMILY_SLICES
from dsdplab.bench.engines import ROWS, Timings, bench_engines, engines_text
from dsdplab.bench.random_llama import Shape, write_random
from dsdpmodels.base import TreeRequest
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.llamacpp import open_target
from dsdpmodels.loading import load_target
from reference_nodes.cli.main import main
from tests.support.samples import sampled

pytestmark = pytest.mark.slow

pytest.importorskip("xllamacpp")
TINY = Shape(128, 2, 2, 1, 256, 512)
Forward = Callable[[Sequence[int]], None]


def test_all_engines_get_the_same_weights(tmp_path: Path) -> None:
    files = ModelFiles("llama", "tiny", write_random(tmp_path / "tiny", TINY))
    ids = np.random.default_rng(5).integers(0, TINY.vocabulary, 40).tolist()
    builtin = load_target(files, 512, 512)
    other = open_target(ensure_gguf(files, tmp_path, "BF16"), "tiny", Compute(threads=1), 512, 512)
    request = TreeRequest("s", ids[:1], ids[1:], range(len(ids) - 1))
    ours, theirs = (np.stack([t.score([request])[0].row(node) for node in range(len(ids))]) for t in (builtin, other))
    assert np.abs(ours - theirs).max() < 0.1 * ours.std()


def test_every_engine_and_batch_size_is_measured(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The built-in engine and llama.cpp are each timed with 4-bit and 16-bit weights."""
    monkeypatch.setitem(random_llama.SIZES, "tiny", TINY)
    assert main(["bench", "engines", "--models", "tiny", "--rounds", "3", "--threads", "1", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    model = found["models"]["tiny"]
    assert {BUILTIN_4BIT, LLAMACPP_4BIT, BUILTIN_16BIT, LLAMACPP_16BIT} <= model["threads"]["1"].keys()
    for by_rows in model["threads"]["1"].values():
        assert list(by_rows) == [str(rows) for rows in ROWS]
        assert all(0 < cell["least"] <= cell["q1"] <= cell["median"] <= cell["q3"] for cell in by_rows.values())
    for ratio, rows in (("plain_over_llamacpp", "plain"), ("rows8_over_llamacpp", "rows8")):
        assert found[ratio] == {"tiny": model["ratios"][rows]["1"]["median"]} and found[ratio]["tiny"] > 0
    assert all(name in engines_text(found) for name in (BUILTIN_4BIT, LLAMACPP_16BIT, "8 rows: the built-in engine"))


def test_forward_computes_the_requested_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    computed: list[list[tuple[int, int]]] = []  # per engine: (ids received, rows computed)

    def with_row_counts(make: Callable[..., Forward]) -> Callable[..., Forward]:
        def make_counted(backend: Any, prefix: list[int]) -> Forward:
            forward, spans = make(backend, prefix), list[tuple[int, int]]()
            computed.append(spans)

            def count(ids: Sequence[int]) -> None:
                before = backend.counters.rows
                forward(ids)
                spans.append((len(ids), backend.counters.rows - before))

            return count

        return make_counted

    monkeypatch.setitem(random_llama.SIZES, "tiny", TINY)
    for name in ("_target_forward", "_drafting"):
        monkeypatch.setattr(_engine_adapters, name, with_row_counts(getattr(_engine_adapters, name)))
    rounds = 3
    found = bench_engines(["tiny"], rounds, [1])
    assert len(computed) == len(found["models"]["tiny"]["threads"]["1"]) >= 4
    assert computed == [[(rows, rows) for _ in range(rounds + 1) for rows in ROWS]] * len(computed)


def test_qwen_is_compared_on_one_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    sizes = {"embedding_length": 256, "attention.head_count": 2, "expert_count": 4, "expert_used_count": 2}
    sizes |= {"ssm.group_count": 1, "ssm.time_step_rank": 2, "ssm.inner_size": 256}
    monkeypatch.setitem(FAMILY_SLICES, "tiny", FAMILY_SLICES["qwen3.6-35b-a3b"].resize(sizes, 1024))
    found = bench_engines(["tiny"], 2, [1])
    assert all(ratio["1"]["median"] > 0 for ratio in found["models"]["tiny"]["ratios"].values())
    assert "128 rows" in engines_text(found) and "a prompt: the" in engines_text(found) and not any(tmp_path.iterdir())


@pytest.mark.parametrize("name", sampled(FAMILY_SLICES, "gemma-4-e4b", "lfm2-8b-a1b", "smollm3-3b-iq4_xs"))
def test_both_engines_run_each_family_at_real_widths(monkeypatch, tmp_path, name):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    monkeypatch.setattr(engines, "PROMPT_EVERY", 1)  # No round has a prompt.
    found = bench_engines([name], 1, [1])
    assert found["plain_over_llamacpp"][name] > 0 and not any(tmp_path.iterdir())


def test_synthetic_head_has_75_percent_acceptance(monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    """Also runs `dsdp bench head`. A round yields 1.75 tokens with one draft, and up to 4 with more."""
    for name, layers in (("TARGET_WIDTHS", 48), ("DRAFTER_WIDTHS", 4)):
        monkeypatch.setattr(_head, name, _random_families.Widths(layers, 256, 2, 1, 1, 2, 2048, 2048))
    assert main(["bench", "head", "--rounds", "2", "--threads", "1", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (
        found["identical"]
        and found["tokens_a_round"][_head.NO_DRAFTS] == 1 < found["tokens_a_round"][_head.WITH_HEAD] < 4
    )
    assert len(found["tokens_per_s"]) == 5 and "over llama.cpp with it" in _head.head_text(found)


def test_head_cost_runs_the_published_assistant_layout(monkeypatch, capsys):
    target = _head_cost.TARGET.select([4, 5]).resize({"feed_forward_length": 256}, 1024)
    monkeypatch.setattr(_head_cost, "TARGET", target)
    monkeypatch.setitem(_head_cost.ASSISTANT.top, "token_embd.weight", (1024, 256))
    assert main(["bench", "head", "--cost", "--threads", "1", "-n", "8", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["percent_of_pass"]["median"] > 0 and "share of a pass" in _head_cost.head_cost_text(found)
    assert main(["bench", "head", "--cost", "--model", "tm-1"]) == 2


def test_pytorch_runs_alone_for_large_models() -> None:
    assert list(split_by_memory([ENGINES_4BIT, ENGINES_16BIT], LARGE_WEIGHTS_BYTES - 1)) == [
        ENGINES_4BIT,
        ENGINES_16BIT,
    ]
    assert list(split_by_memory([ENGINES_4BIT, ENGINES_16BIT], LARGE_WEIGHTS_BYTES)) == [
        ENGINES_4BIT,
        [TORCH],
        [BUILTIN_16BIT, LLAMACPP_16BIT],
    ]
    assert list(split_by_memory([[TORCH]], LARGE_WEIGHTS_BYTES)) == [[TORCH]]


def test_ratios_compare_what_ran_back_to_back() -> None:
    timings = Timings(1)
    for pace in (1.0, 5.0, 2.0):  # varying background load
        timings.add(BUILTIN_4BIT, 8, 0.1 * pace)
        timings.add(LLAMACPP_4BIT, 8, 0.3 * pace)
    assert timings.over(8) == {"median": 3.0, "q1": 3.0, "q3": 3.0}
    assert engines._lowest_median({"1": timings.over(8), "2": {"median": 2.5}}) == 2.5
    assert Timings(1).over(8) is None and engines._lowest_median({"1": None}) is None


def test_without_llamacpp_the_reason_is_given(monkeypatch: pytest.MonkeyPatch) -> None:
    from dsdpmodels.llamacpp import library

    monkeypatch.setitem(random_llama.SIZES, "tiny", TINY)
    monkeypatch.setattr(library, "PACKAGE", "no_such_package")
    library.load_library.cache_clear()
    found = bench_engines(["tiny"], 2, [1], [ENGINES_4BIT])
    library.load_library.cache_clear()
    assert "[gguf]'" in found["models"]["tiny"]["left_out"][LLAMACPP_4BIT]
    assert found["plain_over_llamacpp"] == {"tiny": None} and BUILTIN_4BIT in found["models"]["tiny"]["threads"]["1"]


def test_model_that_some_engine_cannot_run_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "engines", "--models", "ngram"]) == 2
    assert "Llama-type models" in capsys.readouterr().err
