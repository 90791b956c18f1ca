"""Prefill chunks ("pieces") are sized to the delay that other sessions can tolerate, at any model speed."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdproto.policy._prefill_chunking import MAX_ALONE, MAX_SECONDS, MIN_CHUNK, ChunkSizer
from dsdproto.policy.batching import PREFILL_CHUNK


def read(pieces: ChunkSizer, positions: int, forward: float, row: float, others: bool = True) -> list[float]:
    """Return the seconds of each prefill chunk, if a pass takes ``forward`` plus ``row`` per row."""
    took = []
    while positions > 0:
        count = min(pieces.most(others), positions)
        took.append(forward + row * count)
        pieces.observe(count, took[-1])
        positions -= count
    return took


@pytest.mark.parametrize(
    ("forward", "row", "size"), [(0.012, 0.0015, PREFILL_CHUNK), (0.02, 0.025, MIN_CHUNK), (0.7, 0.1, MIN_CHUNK)]
)
def test_the_size_follows_the_model(forward: float, row: float, size: int) -> None:
    pieces = ChunkSizer()
    read(pieces, 2000, forward, row)
    assert pieces.size == size == pieces.most(others=True)


@pytest.mark.parametrize(
    ("forward", "row", "least"), [(0.14, 0.027, PREFILL_CHUNK), (0.4, 0.06, 32), (4, 0.5, MIN_CHUNK)]
)
def test_lone_session_gets_large_chunks(forward: float, row: float, least: int) -> None:
    pieces = ChunkSizer()
    _, *later = read(pieces, 2000, forward, row, others=False)
    assert pieces.most(others=False) >= least and pieces.most(others=True) == MIN_CHUNK
    assert max(later) <= 1.1 * max(MAX_ALONE, forward + MIN_CHUNK * row)


@given(st.floats(0.0, 0.1), st.floats(1e-4, 0.05), st.integers(200, 3000))
def test_chunks_respect_the_time_limit(forward: float, row: float, positions: int) -> None:
    took = read(ChunkSizer(), positions, forward, row)
    assert max(took) <= 1.001 * max(MAX_SECONDS, forward + MIN_CHUNK * row)


def test_the_end_of_a_prefix_and_one_slow_moment_change_little() -> None:
    pieces = ChunkSizer()
    read(pieces, 1000, 0.01, 0.001)
    pieces.observe(3, 0.011)
    assert pieces.size == PREFILL_CHUNK
    pieces.observe(PREFILL_CHUNK, 5.0)
    assert pieces.size == MIN_CHUNK
    read(pieces, 200, 0.01, 0.001)
    assert pieces.size == PREFILL_CHUNK
    pieces.observe(0, 0.0)
    assert pieces.size == PREFILL_CHUNK
