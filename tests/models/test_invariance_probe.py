"""Probing the smallest batch-invariant pass size (the "floor"), on mock kernels with known batch dependence."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdpmodels._invariance_probe import Compute, probe, sizes
from dsdpmodels.base import NOT_IDENTICAL, NumericProfile, promises_bits

VOCAB = 1000


def kernel(of: Callable[[int, Sequence[int]], float]) -> Compute:
    """A forward whose rows depend on their token and on `of(place, tokens)`."""

    def compute(tokens: Sequence[int]) -> np.ndarray:
        return np.array([[token, of(place, tokens)] for place, token in enumerate(tokens)], np.float32)

    return compute


@given(st.integers(1, 130), st.integers(1, 130), st.integers(0, 5))
def test_small_forwards_take_another_kernel(most: int, threshold: int, seed: int) -> None:
    floor = probe(kernel(lambda place, tokens: len(tokens) >= threshold), VOCAB, most, seed).floor
    assert floor == (min(size for size in sizes(most) if size >= threshold) if threshold <= most else 1)


@pytest.mark.parametrize("seed", range(8))
def test_a_kernel_that_gives_some_rows_the_same_bits(seed: int) -> None:
    often = kernel(lambda place, tokens: len(tokens) == 1 and tokens[0] % 2)
    assert probe(often, VOCAB, 32, seed).floor == 2


def test_a_band_of_sizes_that_differs_ends_the_search() -> None:
    odd = kernel(lambda place, tokens: 5 <= len(tokens) <= 8)
    assert probe(odd, VOCAB, 64).floor == 9


def test_one_size_for_everything_is_a_floor_too() -> None:
    assert probe(kernel(lambda place, tokens: len(tokens)), VOCAB, 48).floor == 48


@pytest.mark.parametrize(
    "depends",
    [
        lambda place, tokens: tokens.count(tokens[place]),  # experts compute their rows in groups
        lambda place, tokens: tokens[place - 1],
        lambda place, tokens: place,
    ],
    ids=["equal rows", "depends on the previous row", "depends on the row index"],
)
def test_no_floor_when_rows_affect_each_other(depends: Callable[[int, Sequence[int]], float]) -> None:
    assert probe(kernel(depends), VOCAB, 64).floor is None


def test_probe_results_identify_the_kernel() -> None:
    one, same, other = (probe(kernel(lambda place, tokens, add=add: add), VOCAB, 8).answers for add in (0, 0, 1))
    assert one == same != other


def test_a_vocabulary_smaller_than_a_forward() -> None:
    assert probe(kernel(lambda place, tokens: 0), 5, 16).floor == 1
    with pytest.raises(ValueError):
        probe(kernel(lambda place, tokens: 0), 5, 0)


def test_profile_states_whether_bits_are_identical() -> None:
    promised = NumericProfile("00", "f32", "k")
    usual = NumericProfile("00", "f32", "k", identical=False)
    assert promised.text == "weights=00\ndtype=f32\nkernels=k\nthreads=any\n"
    assert promises_bits(promised.text) and not promises_bits(usual.text)
    assert NOT_IDENTICAL in usual.text and promised.digest != usual.digest


def test_missing_guarantee_is_described() -> None:
    from reference_nodes.cli.output import Painter
    from reference_nodes.cli.run_command import document, summary_text
    from reference_nodes.cli.status_command import _model
    from reference_nodes.text._session_stats import Generation

    for identical in (True, False):
        done = Generation(profile=NumericProfile("00", "f32", "k", identical=identical).text)
        report = document(done, "", None) | {"speedup_estimated": None}
        assert report["bit_identical"] is identical
        outputs = summary_text(done, report, Painter()), _model({"name": "m", "role": "verifier"} | report)
        assert all((NOT_IDENTICAL in text) is not identical for text in outputs)
