"""Divide the cases of an expensive test between `make slow` and `make campaign`."""

import pytest


def sampled(cases, *sample):
    """Return ``cases`` as parameters, with all but those in ``sample`` marked ``campaign``."""
    cases = list(cases)
    if unknown := [case for case in sample if case not in cases]:
        raise ValueError(f"the sample names cases that do not exist: {unknown}")
    return [case if case in sample else pytest.param(case, marks=pytest.mark.campaign) for case in cases]
