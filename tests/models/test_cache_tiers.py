"""Memory, disk, a peer and a cold prefill give identical logits, for every family of the built-in engine."""

import random

import pytest

from tests.models.stacks import DENSE
from tests.models.state_models import NAMES, model_files, small_target, tree_logits  # noqa: F401
from tests.support.cache_tiers import Machine, Network


@pytest.fixture
def boot(files_of, name, tmp_path):
    network = Network()
    return lambda home, **options: Machine(network, tmp_path / home, small_target(files_of(name), 2), **options)


def tokens(rng, low, high):
    return [rng.randrange(60) for _ in range(rng.randint(low, high))]


@pytest.mark.usual("granite-3", "gemma-3", "lfm3", DENSE)
@pytest.mark.parametrize("name", NAMES)
def test_every_tier_gives_the_logits_of_a_cold_prefill(boot, name):
    print("seed", name)
    rng = random.Random(name)
    system = tokens(rng, 195, 250)
    history = system + tokens(rng, 70, 100)
    first = history + tokens(rng, 80, 100)
    branches = len(system), len(history)
    # The next turn, an edited last turn, and another chat.
    prompts = [(shared + tokens(rng, 1, 20), len(shared)) for shared in (first, history, system)]
    rng.shuffle(prompts)
    cold = boot("cold").backend
    expected = [tree_logits(cold, number, prompt) for number, (prompt, _) in enumerate(prompts)]
    window = rng.choice([4, 100])

    def check(machine, **fields):
        for (prompt, shared), logits in zip(prompts, expected):

            def compare(key, prompt=prompt, logits=logits):
                assert tree_logits(machine.backend, key, prompt) == logits

            verdict = machine.ask(prompt, compare, branches=branches, **fields)
            # A fetcher computes a little while it waits, and a few positions are not worth a read.
            assert verdict.cached >= (shared - 16) // 64 * 64 - (32 if "source" in fields else 7)

    holder = boot("one", window=window)
    holder.ask(first, branches=branches)
    check(boot("from memory", window=100), source=holder)
    assert holder.store.stats.hit_tokens == 0
    check(holder, disk=0)
    holder = boot("one", window=window)
    check(boot("from disk", window=window), source=holder)
    check(holder)


@pytest.mark.parametrize("name", ["gemma-3", DENSE])
def test_interrupted_prefill_continues_from_a_checkpoint(boot):
    prompt = tokens(random.Random(1), 600, 600)
    machine = boot("one")
    machine.position_s = 0.35
    key = machine.start(prompt)
    machine.network.run_until(lambda: machine.verifier.sessions[key].cached > 450)
    assert boot("one").ask(prompt).cached == 384


@pytest.mark.parametrize("name", ["gemma-3", DENSE])
def test_branch_without_a_hint_is_learned(boot):
    rng = random.Random(2)
    system = tokens(rng, 200, 200)
    assert [boot("one").ask(system + tokens(rng, 150, 150)).cached for _ in range(3)] == [None, None, 192]
