"""Prefill chunks are sized to the delay that other sessions can tolerate, at any model speed."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdproto.policy._prefill_chunking import MAX_ALONE, MAX_SECONDS, MIN_CHUNK, ChunkSizer
from dsdproto.policy.batching import PREFILL_CHUNK


def prefill(sizer: ChunkSizer, positions: int, forward: float, row: float, others: bool = True) -> list[float]:
    """Return the seconds of each prefill chunk, if a pass takes ``forward`` plus ``row`` per row."""
    durations = []
    while positions > 0:
        count = min(sizer.most(others), positions)  # The chunk limit is lower while other sessions run.
        durations.append(forward + row * count)
        sizer.observe(count, durations[-1])
        positions -= count
    return durations


@pytest.mark.parametrize(
    ("forward", "row", "size"), [(0.012, 0.0015, PREFILL_CHUNK), (0.02, 0.025, MIN_CHUNK), (0.7, 0.1, MIN_CHUNK)]
)
def test_the_size_follows_the_model(forward: float, row: float, size: int) -> None:
    sizer = ChunkSizer()
    prefill(sizer, 2000, forward, row)
    assert sizer.size == size == sizer.most(others=True)


@pytest.mark.parametrize(
    ("forward", "row", "min_size"), [(0.14, 0.027, PREFILL_CHUNK), (0.4, 0.06, 32), (4, 0.5, MIN_CHUNK)]
)
def test_lone_session_gets_large_chunks(forward: float, row: float, min_size: int) -> None:
    sizer = ChunkSizer()
    _, *later = prefill(sizer, 2000, forward, row, others=False)
    assert sizer.most(others=False) >= min_size and sizer.most(others=True) == MIN_CHUNK
    assert max(later) <= 1.1 * max(MAX_ALONE, forward + MIN_CHUNK * row)


@given(st.floats(0.0, 0.1), st.floats(1e-4, 0.05), st.integers(200, 3000))
def test_chunks_respect_the_time_limit(forward: float, row: float, positions: int) -> None:
    durations = prefill(ChunkSizer(), positions, forward, row)
    assert max(durations) <= 1.001 * max(MAX_SECONDS, forward + MIN_CHUNK * row)


def test_chunk_size_ignores_a_short_tail_and_recovers_from_a_stall() -> None:
    sizer = ChunkSizer()
    prefill(sizer, 1000, 0.01, 0.001)
    sizer.observe(3, 0.011)
    assert sizer.size == PREFILL_CHUNK
    sizer.observe(PREFILL_CHUNK, 5.0)
    assert sizer.size == MIN_CHUNK
    prefill(sizer, 200, 0.01, 0.001)
    assert sizer.size == PREFILL_CHUNK
    sizer.observe(0, 0.0)
    assert sizer.size == PREFILL_CHUNK


@pytest.mark.parametrize(("row", "size"), [(1e-4, 512), (0.03, 64), (0.125, 24)])
def test_a_model_with_large_chunks_keeps_efficient_ones_beside_other_sessions(row, size):
    sizer = ChunkSizer(limit=512)
    assert sizer.most(others=True) == MIN_CHUNK
    prefill(sizer, 2000, 0.0, row)
    assert sizer.most(others=True) == size


@pytest.mark.parametrize(
    ("row", "size"), [(1e-4, 512), (1 / 64, 192), (1 / 53, 144), (1 / 16, 128), (1 / 4, 40), (4, MIN_CHUNK)]
)
def test_a_slow_model_with_large_chunks_keeps_efficient_ones_when_alone(row, size):
    sizer = ChunkSizer(limit=512)
    prefill(sizer, 2000, 0.0, row, others=False)
    assert sizer.most(others=False) == size
