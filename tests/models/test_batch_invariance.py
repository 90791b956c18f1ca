"""Batch invariance: a tree node's logits depend only on its path, bit for bit.

Each test drives concurrent sessions through random trees, prefill chunks, batches, commits, rollbacks and releases, on
a cache small enough to evict. Every row is compared with single-token decoding.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from dsdpmodels.files.models_store import ModelError, ModelFiles, locate
from dsdpmodels.loading import load_target
from tests.models.batch_invariance import check_batch_invariance
from tests.support.tiny_llama import ODD, SMALL, write_model


@pytest.mark.usual("1-small", "1-odd")
@pytest.mark.parametrize("shape", [SMALL, ODD], ids=["small", "odd"])
@pytest.mark.parametrize("seed", [1, 2])
def test_logits_match_sequential_decoding(tmp_path: Path, shape: dict[str, int], seed: int) -> None:
    files = ModelFiles("llama", "random", write_model(tmp_path, shape))
    target = load_target(files, cache_tokens=180)
    assert check_batch_invariance(target, load_target(files), seed, rounds=12, longest=90) > 100
    assert target.counters.evictions > 0  # four sessions don't fit this cache


@pytest.mark.campaign
@pytest.mark.parametrize("seed", range(20))
def test_long_run_matches_sequential_decoding(tmp_path: Path, seed: int) -> None:
    files = ModelFiles("llama", "random", write_model(tmp_path, ODD if seed % 2 else SMALL, seed))
    target = load_target(files, cache_tokens=[300, 1000, 20000][seed % 3])
    assert check_batch_invariance(target, load_target(files), seed, rounds=60, largest=32) > 1000


@pytest.fixture(scope="module")
def smollm2() -> ModelFiles:
    try:
        return locate("smollm2")
    except ModelError as error:
        pytest.skip(f"needs the SmolLM2 weights: {error}")


@pytest.mark.model
@pytest.mark.parametrize("options", [pytest.param("", marks=pytest.mark.slow), "q4"], ids=["16 bits", "4 bits"])
def test_smollm2_rows_equal_decoding_alone(smollm2: ModelFiles, options: str) -> None:
    files = replace(smollm2, options=options)
    target = load_target(files, cache_tokens=300)
    assert check_batch_invariance(target, load_target(files), seed=3, rounds=4, largest=8) > 25


@pytest.mark.model
@pytest.mark.campaign
@pytest.mark.parametrize("seed", range(4))
def test_smollm2_rows_equal_decoding_alone_at_length(smollm2: ModelFiles, seed: int) -> None:
    target = load_target(smollm2, cache_tokens=1500)
    assert check_batch_invariance(target, load_target(smollm2), seed, rounds=25, largest=32, longest=500) > 500
