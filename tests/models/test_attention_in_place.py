"""The PyTorch engine's in-place GPU attention, run on the CPU: the same logits with fewer copies and calls."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from dsdplab.bench.random_models import FAMILIES
from dsdpmodels.base import ExpandRequest
from dsdpmodels.compute import EQUAL_BITS
from dsdpmodels.pytorch import _in_place, devices, load_draft, load_target, loading, model
from tests.models.popular_folders import KINDS
from tests.models.tree_logits import ONE_THREAD, TEXT, TREE, files_of, tree_logits

DEFAULT_FAMILIES = ("gemma2", "gpt_oss")
"""With windows and capped scores, and with sinks."""


@pytest.fixture(autouse=True)
def force_float32(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loading, "precision", lambda stored, device: torch.float32)


@pytest.mark.parametrize(
    "name",
    [name if name in DEFAULT_FAMILIES else pytest.param(name, marks=pytest.mark.slow) for name in (*FAMILIES, *KINDS)],
)
def test_logits_match_batch_invariant_attention(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    draft: Any = load_draft(files_of(name, tmp_path), ONE_THREAD, 900, 600)
    expected = tree_logits(draft, 70)
    draft._engine.model._cache.in_place = True
    for gather_threshold in (_in_place.WIDE, 0):  # the second run copies the slots in use
        monkeypatch.setattr(_in_place, "WIDE", gather_threshold)
        monkeypatch.setattr(_in_place, "SPARSE", 0)
        draft.release("a"), draft.release("b")
        assert (
            np.linalg.norm(tree_logits(draft, 70) - expected, axis=1) < 1e-4 * np.linalg.norm(expected, axis=1)
        ).all()


class OpCounter(TorchDispatchMode):
    """Counts operations by name, and the elements that they copy out of the cache."""

    def __init__(self, cache: Any) -> None:
        super().__init__()
        self.calls, self.copied = Counter[str](), 0
        self._pools = {part.untyped_storage().data_ptr() for pool in cache._pools.values() for part in pool}

    def _of_cache(self, value: Any) -> bool:
        return isinstance(value, torch.Tensor) and value.untyped_storage().data_ptr() in self._pools

    def __torch_dispatch__(self, operation: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        found = operation(*args, **kwargs or {})
        self.calls[operation.overloadpacket.__name__] += 1
        if args and self._of_cache(args[0]) and isinstance(found, torch.Tensor) and not self._of_cache(found):
            self.copied += found.numel()
        return found


def test_one_call_for_each_layer_and_no_copy_of_the_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "reads_in_place", lambda device: True)
    files = files_of("llama", tmp_path)
    assert not load_target(files, ONE_THREAD, 900, 600).profile.identical
    draft: Any = load_draft(files, ONE_THREAD, 2000, 600)
    cache, layers, counts = draft._engine.model._cache, loading.layers_of(files.directory), {}
    draft.expand([ExpandRequest(key, TEXT[key:100]) for key in range(2)])
    for cache.in_place in (True, False):
        with OpCounter(cache) as counted:
            draft.expand([ExpandRequest(key, [*TEXT[key:100], 5 + cache.in_place], *TREE) for key in range(2)])
        counts[cache.in_place] = sum(n for name, n in counted.calls.items() if "attention" in name), counted.copied
    assert counts[True] == (layers, 0)
    assert counts[False][0] == 8 * layers and counts[False][1] > 0, "batch invariance needs separate calls"


def test_sparse_slots_are_gathered_without_reading_the_gaps() -> None:
    span = _in_place.Span(np.array([[3, 4, 90_000]]), np.array([3]), None, torch.from_numpy)
    assert span._visible.shape == (1, 3)


def test_gpus_use_it_unless_batch_invariance_is_requested(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(EQUAL_BITS, raising=False)
    assert devices.reads_in_place(torch.device("cuda")) and not devices.reads_in_place(torch.device("cpu"))
    monkeypatch.setenv(EQUAL_BITS, "1")
    assert not devices.reads_in_place(torch.device("mps"))
