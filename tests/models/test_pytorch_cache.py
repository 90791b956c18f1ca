"""The PyTorch engine's KV cache takes memory only as it is used."""

from __future__ import annotations

import psutil
import pytest
import torch

from dsdpmodels.pytorch.attention import Cache


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_unused_slots_are_not_resident(dtype: torch.dtype) -> None:
    cache = Cache(200_000)
    row = torch.ones(1, 4, 1, 64, dtype=dtype)
    before = psutil.Process().memory_info().rss
    keys, values = cache.pool("layer", row, row)
    keys[0] = 1
    assert psutil.Process().memory_info().rss - before < keys.nbytes // 2
    assert (keys.shape, keys.dtype) == ((200_001, 4, 64), dtype)
    assert keys[0].all()
    assert not keys[cache.spare].any()
    assert not values[0].any()
