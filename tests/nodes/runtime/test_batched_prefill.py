"""A prefill chunk shares the forward pass of other sessions' trees, and no result changes."""

import random
from dataclasses import replace

import pytest

from dsdpmodels.compute import ONE_THREAD
from dsdproto.roles.work import PrefillItem, VerifyWork, Walked
from reference_nodes.runtime.offers import load_verifier
from tests.nodes.runtime.harness import item, sampling
from tests.support.tiny_llama import SMALL, write_model


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("batched")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DSDP_HOME", str(folder / "home"))
        yield f"{write_model(folder / 'model', SMALL)}:q4"


def decode_beside_a_prefill(model, seed, batching):
    """Return the results of all jobs, and how many forward passes they took."""
    rng, loaded = random.Random(seed), load_verifier(model, compute=ONE_THREAD)
    assert loaded.backend.batches_prefill
    loaded.backend.batches_prefill = batching
    prompt, text = (tuple(rng.choices(range(4, 512), k=count)) for count in (40, 5))
    results, prefilled = [], 0
    while prefilled < len(prompt) - 1:
        drafts = rng.choices(range(4, 512), k=rng.randrange(4))
        tree = item("a", text, drafts, [rng.randint(0, node) for node in range(len(drafts))], sampling=sampling(0.8))
        done = loaded.executor.run(VerifyWork((tree,), PrefillItem("b", prompt[:-1], rng.randint(1, 12)), ()))
        # Sampled paths, prefill progress, previously cached positions, and decode rows.
        results.append((done.walks, done.prefilled, done.had, done.rows - done.batched_prefill))
        assert done.batched_prefill == batching * (done.prefilled - prefilled)
        text, prefilled = text + done.walks[0].tokens, done.prefilled
    forwards = loaded.backend.counters.forwards
    results.append(loaded.executor.run(VerifyWork((item("b", prompt, (), ()),), None, ())).walks)
    return results, forwards


@pytest.mark.parametrize("seed", range(4))
def test_batching_halves_the_forward_passes_and_changes_no_result(model, seed):
    (separate, before), (batched, after) = (decode_beside_a_prefill(model, seed, each) for each in (False, True))
    assert batched == separate and before == 2 * after


def test_invalid_item_does_not_fail_its_batch(model):
    executor = load_verifier(model, compute=ONE_THREAD).executor
    work = VerifyWork((item("a", (5, 6), (), ()),), PrefillItem("b", (7, 8, 9), 8), ())
    done = executor.run(replace(work, prefill=PrefillItem("b", (7, 10**6), 8)))
    assert isinstance(done.walks[0], Walked) and done.prefilled.startswith("prefill of 2 positions")
    done = executor.run(replace(work, score=(item("c", (5, 10**6), (), ()),)))
    assert isinstance(done.walks[0], str) and done.prefilled == 3
