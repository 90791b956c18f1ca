"""Memory, disk, a peer and a cold prefill give identical logits, for every family of the built-in engine."""

import random

import pytest

from dsdproto.state._disk import DiskWork, Get, Item
from dsdproto.state.names import block_names
from tests.models.stacks import DENSE
from tests.models.state_models import NAMES, model_files, small_target, tree_logits  # noqa: F401
from tests.support.cache_tiers import DOMAIN, Machine, Network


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


@pytest.mark.parametrize("name", ["granite-3"])
def test_partial_block_gives_the_logits_of_a_cold_prefill(boot):
    rng = random.Random(3)
    system = tokens(rng, 230, 230)
    boot("one").ask(system + tokens(rng, 150, 150), branches=(230,))
    prompt, machine, logits = system + tokens(rng, 9, 9), boot("one"), []
    verdict = machine.ask(prompt, lambda key: logits.append(tree_logits(machine.backend, key, prompt)), branches=(230,))
    assert (verdict.cached, logits) == (230, [tree_logits(boot("cold").backend, 0, prompt)])


@pytest.mark.parametrize("system", [3, 140])
@pytest.mark.parametrize("name", ["gemma-3"])
def test_chat_keeps_the_checkpoints_of_its_system_prompt_and_latest_turns(boot, system):
    rng = random.Random(4)
    chat, machine = tokens(rng, 640, 640), boot("one")
    for end in range(280, 640, 64):
        machine.ask(chat[:end], branches=(system, end - 30))
    form = machine.verifier.config.state
    items = {64 * at: Item(name, checkpoint=True) for at, name in enumerate(block_names(form, DOMAIN, chat), 1)}
    stored = [at for at, item in items.items() if machine.store.run(DiskWork("m", form, Get(item)))]
    assert stored == [128] * (system > 128) + [512, 576]
    assert boot("one").ask(chat[:620]).cached == 576


@pytest.mark.parametrize("name", ["gemma-3"])
def test_learned_branch_is_not_superseded(boot):
    rng = random.Random(5)
    document = tokens(rng, 260, 260)
    boot("one").ask(document + tokens(rng, 90, 90))
    chat, machine = document + tokens(rng, 300, 300), boot("one")
    for end in (350, 420, 490):
        machine.ask(chat[:end])
    assert boot("one").ask(document + tokens(rng, 9, 9)).cached == 256
