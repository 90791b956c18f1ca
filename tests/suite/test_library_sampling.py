"""The Go and JavaScript samplers against the Python one, on random rows up to the size of Qwen's vocabulary."""

import json
import subprocess
from functools import partial
from timeit import repeat

import numpy as np
import pytest

from dsdproto.sampling import CoupledSampler, SamplingParameters
from tests.support.libraries import LANGUAGES, build, needs_toolchains, program_source

pytestmark = [needs_toolchains, pytest.mark.parametrize("language", LANGUAGES)]
QWEN_VOCABULARY = 151_936
POSITION = 2**32 + 17


def compare(language, folder, cases, repeats=1):
    """Check each (row, sampler, whether to pass reversed pairs). Return the library's milliseconds for each."""
    documents = []
    for number, (row, sampler, pairs) in enumerate(cases):
        row.tofile(folder / str(number))
        p = sampler.parameters
        settings = {"temperature": p.temperature_q16, "topK": p.top_k, "topP": p.top_p_q16, "seed": sampler.seed}
        documents.append(settings | {"file": str(number), "position": POSITION, "repeats": repeats, "pairs": pairs})
    (folder / "cases.json").write_text(json.dumps(documents), "utf-8")
    output = subprocess.check_output(build(language, program_source(language, "sample"), folder), cwd=folder)
    results = [json.loads(line) for line in output.splitlines()]
    for (row, sampler, _), document, result in zip(cases, documents, results, strict=True):
        siblings = [each.token for each in sampler.ranked(row, POSITION, 5)]
        assert result[:3] == [*sampler.choose(row, POSITION), siblings], document
    return [result[3] for result in results]


def random_case(rng, size):
    row = rng.normal(rng.choice([0, 0, 0, -30, 1e6, -(2**28), 1e12]), rng.choice([0, 1e-7, 0.1, 3, 3, 40, 1e9]), size)
    if rng.random() < 0.3:
        row = row.round()  # Ties.
    row[rng.integers(size, size=3)] += rng.choice([0, 0, 10, 25, np.inf])
    row[1:][rng.random(size - 1) < rng.choice([0, 0, 0.5, 0.999])] = -np.inf
    parameters = SamplingParameters.from_floats(
        float(rng.choice([0, 1e-5, 0.1, 0.8, 0.8, 1, 5, 65535])),
        int(rng.choice([0, 0, 0, 1, 2, 40, 1000])),
        float(rng.choice([1, 1, 1, 1e-5, 0.5, 0.95, 0.99998])),
    )
    return row.astype("<f4"), CoupledSampler(parameters, int(rng.integers(2**53))), rng.random() < 0.5


@pytest.mark.parametrize(
    ("seed", "sizes"),
    [
        (1, [1, 5, 100, 2000] * 50),
        pytest.param(2, [2, 60, 3000] * 1000 + [QWEN_VOCABULARY] * 80, marks=pytest.mark.slow),
    ],
)
def test_tokens_match_the_reference(language, seed, sizes, tmp_path):
    rng = np.random.default_rng(seed)
    compare(language, tmp_path, [random_case(rng, size) for size in sizes])


@pytest.mark.campaign
def test_library_sampling_benchmark(language, tmp_path):
    cases = []
    for peak in (22, 14, 40):
        row = np.random.default_rng(1).normal(0, 3, QWEN_VOCABULARY).astype("<f4")
        row[77] = peak
        for settings in ((0,), (0.8,), (0.8, 40), (0.8, 0, 0.95)):
            cases.append((row, CoupledSampler(SamplingParameters.from_floats(*settings), 1)))
    for pairs in (False, True):
        times = compare(language, tmp_path, [(*case, pairs) for case in cases], repeats=15)
        for (row, sampler), ms in zip(cases, times):
            python = 1000 * min(repeat(partial(sampler.choose, row, POSITION), number=1, repeat=15))
            print(f"{language} {ms:.2f} ms, Python {python:.2f} ms: {pairs=}, peak {row[77]}, {sampler.parameters}")
