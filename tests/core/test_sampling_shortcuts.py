"""The shortcuts for long rows give the results of the scalar sampler, which weighs and scores every token."""

import numpy as np
import pytest

from dsdproto.sampling import CoupledSampler, SamplingParameters, coupled, philox

SEED = 7


@pytest.mark.parametrize("size", [49, 256, 1024, 1025, 3000])
def test_random_rows_match_the_scalar_sampler(monkeypatch, size):
    rng = np.random.default_rng([SEED, size])
    for position in range(30):
        logits = rng.normal(0, rng.choice([0.5, 3, 30]), size).round(1).astype(np.float32)
        logits[rng.random(size) < 0.2] = -np.inf
        temperature = int(rng.choice([1, 20_000, 52_429, 200_000]))
        top_p = int(rng.choice([1, 32_768, 62_259, 65_535, 65_536]))
        sampler = CoupledSampler(SamplingParameters(temperature, 0, top_p), SEED)
        with monkeypatch.context() as scalar:
            scalar.setattr(coupled, "_SMALL", size)
            expected = sampler.ranked(logits.tolist(), position, 9)
        assert sampler.ranked(logits, position, 9) == expected, f"seed {SEED}, position {position}"


@pytest.mark.parametrize("size", [4097, 20_000, 151_936])
def test_top_k_of_a_long_row_matches_a_stable_sort(size):
    rng = np.random.default_rng([SEED, size])
    for case in range(30):
        logits = rng.normal(0, rng.choice([0.1, 5]), size).round(rng.choice([0, 1, 9])).astype(np.float32)
        logits[:: coupled._STRIDE] += rng.choice([-100, 0, 0, 100])  # The sample may be unrepresentative.
        logits[1:][rng.random(size - 1) < rng.choice([0, 0.5, 0.9999])] = -np.inf
        k = int(rng.choice([1, 2, 8, 40, 500]))
        best = np.argsort(-logits, kind="stable")[:k]
        assert coupled.ranked_first(logits, k) == best.tolist(), f"seed {SEED}, case {case}"
        sampler = CoupledSampler(SamplingParameters(52_429, k, 62_259), SEED)
        assert sampler.choose(logits, case) == sampler.choose(logits[best], case, best), f"seed {SEED}, case {case}"


@pytest.mark.parametrize("index", [0, 1, 19_999])
def test_nan_in_a_long_row_is_refused(index):
    logits = np.zeros(20_000, np.float32)
    logits[index] = np.nan
    with pytest.raises(coupled.RowError, match=f"logit {index} "):
        CoupledSampler(SamplingParameters(52_429, 40, 62_259), SEED).choose(logits, 0)


@pytest.mark.parametrize(("tail", "nucleus"), [(-np.inf, {0}), (-20, {0, 1})])
def test_a_distant_tail_can_extend_the_nucleus(tail, nucleus):
    logits = np.array([0, 0] + [tail] * 100, np.float32)
    sampler = CoupledSampler(SamplingParameters(65_536, 0, 32_768), SEED)
    assert {choice.token for choice in sampler.ranked(logits, 0, 8)} == nucleus


def test_the_float_nucleus_is_exact_or_declines(monkeypatch):
    rng = np.random.default_rng(SEED)
    decided = 0
    for case in range(400):
        logits = rng.normal(rng.choice([0, 900]), rng.choice([0.01, 1, 4]), rng.choice([60, 5000]))
        logits = logits.round(rng.choice([1, 9])).astype(np.float32)
        temperature = int(rng.choice([4096, 52_429, 200_000]))
        weights = np.exp((np.sort(logits)[::-1] - logits.max()) * 65_536 / temperature, dtype=np.float64)
        # Errors show only where top-p is close to the mass of the first few tokens.
        top_p = int(65_536 * weights[: rng.integers(1, 20)].sum() / weights.sum() + rng.integers(-8, 9))
        sampler = CoupledSampler(SamplingParameters(temperature, 0, min(max(top_p, 1), 65_535)), SEED)
        found = sampler._top_p_in_floats(logits, float(logits.max()))
        if found is not None:
            decided += 1
            monkeypatch.setattr(sampler, "_top_p_in_floats", lambda *_: None)
            assert found.tolist() == sampler._top_p(logits, float(logits.max())).tolist(), f"seed {SEED}, case {case}"
    assert 100 < decided < 400


@pytest.mark.parametrize("count", [0, 1, philox.MAX_SCALAR_BLOCKS])
def test_few_blocks_match_the_vectorized_generator(count):
    blocks = np.arange(100) * 40_000_000
    expected = philox.words_array(SEED, 1, 1 << 40, blocks)[:count]
    np.testing.assert_array_equal(philox.words_array(SEED, 1, 1 << 40, blocks[:count]), expected, strict=True)
