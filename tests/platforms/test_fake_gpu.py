"""The PyTorch engine on a mock GPU: tensor placement and operation counts. No real GPU kernel is tested."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from dsdpmodels.base import TreeRequest
from dsdpmodels.compute import EQUAL_BITS, Compute
from dsdpmodels.files.models_store import locate
from dsdpmodels.pytorch import load_draft, load_target, loading
from tests.models.pipelines import LocalPipeline
from tests.models.tree_logits import ONE_THREAD, TEXT, TREE, files_of, tree_logits

pytestmark = pytest.mark.platforms
HYBRIDS = ("qwen3.6-35b-a3b", "lfm2.5-8b-a1b", "nemotron-3-nano", "inkling-2-mini", "qwen3.8-flash-next")


@pytest.fixture(autouse=True)
def use_float32(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(loading, "precision", lambda stored, device: torch.float32)


@contextmanager
def on_the_device() -> Iterator[Any]:
    """Enable the mock device, and yield its counters."""
    from tests.platforms import fake_device

    with pytest.MonkeyPatch.context() as patch, fake_device.enabled():
        patch.setattr(loading, "device_for", lambda compute: fake_device.DEVICE)
        yield fake_device.count


def logits_close(found: np.ndarray, expected: np.ndarray) -> bool:
    return bool((np.linalg.norm(found - expected, axis=-1) < 1e-3 * np.linalg.norm(expected, axis=-1)).all())


@pytest.mark.parametrize("name", ["llama", "gemma2", "gpt_oss", "glm-4.7-flash", *HYBRIDS])
def test_logits_are_those_of_the_cpu(name: str, tmp_path: Path) -> None:
    files = files_of(name, tmp_path)
    expected = tree_logits(load_draft(files, ONE_THREAD, 900, 600), 40)
    with on_the_device():
        draft: Any = load_draft(files, ONE_THREAD, 900, 600)
        assert draft._engine.model.device.type == "standin" and logits_close(tree_logits(draft, 40), expected)


@pytest.mark.parametrize("name", ["llama", "gemma2"])
def test_device_calls_are_independent_of_the_tree(name: str, tmp_path: Path) -> None:
    with on_the_device() as count:
        target, counts = load_target(files_of(name, tmp_path), ONE_THREAD, 4000, 600), []
        for key in range(4):
            target.prefill(key, TEXT[key:], len(TEXT))
        for step, (sessions, parents) in enumerate(((1, []), (1, range(7)), (1, TREE[1]), (4, TREE[1]))):
            count.clear()
            drafts = TREE[0][: len(parents)], parents
            target.score([TreeRequest(key, [*TEXT[key:], step], *drafts) for key in range(sessions)])
            counts.append(dict(count))
    print(counts)
    # Each forward pass gathers nothing by index, and synchronizes with the host only once.
    assert not target.profile.identical and all(each["gathered"] == 0 and each["waits"] == 1 for each in counts)
    assert counts[1] == counts[2] == counts[3] and counts[0]["to device"] == counts[1]["to device"]


def test_batch_invariance_can_be_requested(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(EQUAL_BITS, "1")
    with on_the_device():
        assert load_target(files_of("llama", tmp_path), ONE_THREAD, 900, 600).profile.identical


@pytest.mark.parametrize("name", ["llama", "qwen3.8-27b"])
def test_a_head_and_a_stage(name: str, tmp_path: Path) -> None:
    files, request = locate(str(files_of(name, tmp_path).path)), TreeRequest("s", TEXT[:40], *TREE[:2])
    expected = load_target(files, ONE_THREAD, 900, 600).score([request])[0].row(7)
    with on_the_device():
        compute = Compute("torch", threads=1, cache_tokens=9000, max_context=600)
        group = LocalPipeline(files, [1], loading.layers_of(files.directory), 9000, compute=compute)
        assert logits_close(group.target.score([request])[0].row(7), expected)
