"""Probing the smallest batch size from which results are bit-identical, on mock kernels with known behavior."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdpmodels._invariance_probe import Compute, probe, sizes
from dsdpmodels.base import NOT_IDENTICAL, NumericProfile, promises_bits

VOCAB = 1000


def kernel(perturb: Callable[[int, Sequence[int]], float]) -> Compute:
    """Return a mock forward pass whose rows depend on their token and on `perturb(index, tokens)`."""

    def compute(tokens: Sequence[int]) -> np.ndarray:
        return np.array([[token, perturb(index, tokens)] for index, token in enumerate(tokens)], np.float32)

    return compute


@given(st.integers(1, 130), st.integers(1, 130), st.integers(0, 5))
def test_small_forwards_take_another_kernel(max_rows: int, threshold: int, seed: int) -> None:
    min_rows = probe(kernel(lambda index, tokens: len(tokens) >= threshold), VOCAB, max_rows, seed).floor
    assert min_rows == (min(size for size in sizes(max_rows) if size >= threshold) if threshold <= max_rows else 1)


@pytest.mark.parametrize("seed", range(8))
def test_a_kernel_that_gives_some_rows_the_same_bits(seed: int) -> None:
    often = kernel(lambda index, tokens: len(tokens) == 1 and tokens[0] % 2)
    assert probe(often, VOCAB, 32, seed).floor == 2


def test_a_band_of_sizes_that_differs_ends_the_search() -> None:
    odd = kernel(lambda index, tokens: 5 <= len(tokens) <= 8)
    assert probe(odd, VOCAB, 64).floor == 9


def test_only_the_largest_size_qualifies_if_all_sizes_differ() -> None:
    assert probe(kernel(lambda index, tokens: len(tokens)), VOCAB, 48).floor == 48


@pytest.mark.parametrize(
    "depends",
    [
        lambda index, tokens: tokens.count(tokens[index]),  # experts compute their rows in groups
        lambda index, tokens: tokens[index - 1],
        lambda index, tokens: index,
    ],
    ids=["equal rows", "depends on the previous row", "depends on the row index"],
)
def test_no_size_qualifies_when_rows_affect_each_other(depends: Callable[[int, Sequence[int]], float]) -> None:
    assert probe(kernel(depends), VOCAB, 64).floor is None


def test_probe_results_identify_the_kernel() -> None:
    one, same, other = (probe(kernel(lambda index, tokens, add=add: add), VOCAB, 8).answers for add in (0, 0, 1))
    assert one == same != other


def test_a_vocabulary_smaller_than_a_forward() -> None:
    assert probe(kernel(lambda index, tokens: 0), 5, 16).floor == 1
    with pytest.raises(ValueError):
        probe(kernel(lambda index, tokens: 0), 5, 0)


def test_profile_states_whether_bits_are_identical() -> None:
    promised = NumericProfile("00", "f32", "k")
    not_promised = NumericProfile("00", "f32", "k", identical=False)
    assert promised.text == "weights=00\ndtype=f32\nkernels=k\nthreads=any\n"
    assert promises_bits(promised.text) and not promises_bits(not_promised.text)
    assert NOT_IDENTICAL in not_promised.text and promised.digest != not_promised.digest


def test_missing_guarantee_is_described() -> None:
    from reference_nodes.cli.output import Painter
    from reference_nodes.cli.response_display import document, summary_text
    from reference_nodes.cli.status_command import _model
    from reference_nodes.text.response.session_stats import Generation

    for identical in (True, False):
        done = Generation(profile=NumericProfile("00", "f32", "k", identical=identical).text)
        report = document(done, "", None) | {"speedup_estimated": None}
        assert report["bit_identical"] is identical
        outputs = summary_text(done, report, Painter()), _model({"name": "m", "role": "verifier"} | report)
        assert all((NOT_IDENTICAL in text) is not identical for text in outputs)
