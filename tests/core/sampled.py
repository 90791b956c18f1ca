"""Split expensive property tests between `make test` and `make slow`."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis.strategies import SearchStrategy

Check = Callable[..., None]


def given_sampled(*args: SearchStrategy, usual: int, slow: int, **kwargs: SearchStrategy) -> Callable[[Check], Check]:
    """Like a derandomized ``given``, with ``usual`` examples in `make test` and ``slow`` examples in `make slow`.

    The decorated test can take no fixtures or pytest parameters.
    """

    def decorate(check: Check) -> Check:
        @pytest.mark.parametrize("examples", [usual, pytest.param(slow, marks=pytest.mark.slow)])
        def test(examples: int) -> None:
            configure = settings(max_examples=examples, deadline=None, derandomize=True, print_blob=True)
            configure(given(*args, **kwargs)(check))()

        return test

    return decorate
