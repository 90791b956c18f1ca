"""The verifier's prefix cache: when a new session forks or takes over an entry, eviction, and KV slot accounting."""

import random

import pytest

from dsdproto.registry import Role
from dsdproto.roles.verifier._prefix_cache.entries import RETENTION_S
from dsdproto.roles.verifier._prefix_cache.memory import PrefixReuse
from dsdproto.roles.work import CacheLayout
from tests.support.simulated_cluster import Cluster, contract

SYSTEM_PROMPT = tuple(range(100))
CHAT_A, CHAT_B = SYSTEM_PROMPT + (1,) * 200, SYSTEM_PROMPT + (2,) * 200


def cache_with(**texts):
    """Return a prefix cache that has these token sequences by key, oldest first, each with a 200-token prompt."""
    memory = PrefixReuse()
    for now, (key, text) in enumerate(texts.items()):
        memory.cache.keep(key, b"d", text, now, prompt=200)
    return memory


@pytest.mark.parametrize(
    # The new session's tokens, KV slots left for the cache (None: unlimited), expected renames, expected forks.
    ("text", "free", "adopt", "share"),
    [
        pytest.param((*CHAT_A, 5), None, [("a", "new")], [], id="next turn"),
        pytest.param(CHAT_A[:199], None, [("a", "new")], [], id="same prompt again"),
        pytest.param(CHAT_B, 300, [], [("a", "new", 100)], id="another chat"),
        pytest.param(CHAT_B, 299, [("a", "new")], [], id="another chat, no room for both"),
    ],
)
def test_fork_or_take_over(text, free, adopt, share):
    """A new session either renames a cached prefix, (old, new), or forks it, (source, new, length)."""
    memory = cache_with(a=CHAT_A)
    memory.reuse("new", b"d", text, shares=True)
    memory.trim(free, 1, CacheLayout(), 1.0)
    assert (memory.release, memory.adopt, memory.share) == ([], adopt, share)


def test_dropped_reasoning_is_evicted_before_an_older_chat():
    """Chat B continues without its last response. With room for two sequences, it takes over its entry and A stays."""
    memory = cache_with(a=CHAT_A, b=CHAT_B)
    memory.reuse("new", b"d", (*CHAT_B[:196], 9), shares=True)
    memory.trim(None, 1, CacheLayout(max_sequences=2), 2.0)
    assert memory.errands() == ((), (("b", "new"),), ())  # pending releases, renames and forks


def test_an_idle_verifier_releases_every_prefix_after_ten_minutes():
    cluster = Cluster()
    cluster.target(keeps=True, shares=True)  # with prefix caching
    cache = cluster.world.nodes["target"].machine.roles[Role.VERIFIER].memory.cache
    for prompt in (CHAT_A, CHAT_B):
        cluster.finish(cluster.open(contract(prompt, max_tokens=5)))
    assert len(cache.kept) == 2
    deadline = cluster.world.now + RETENTION_S + 1
    cluster.finish(until=lambda: not cache.kept or cluster.world.now > deadline)
    assert not cache.kept


@pytest.mark.parametrize("seed", range(10))
def test_accounting_equals_the_slots_that_the_model_holds(seed):
    """Sessions also end before the model has seen them, so several operations can be pending on one prefix."""
    rng, memory, layout, model_slots = random.Random(seed), PrefixReuse(), CacheLayout(zero_copy=True), {}
    for key in range(150):
        text = sum(((rng.randrange(2),) * 40 for _ in range(rng.randint(2, 6))), ())
        cached, limit = memory.reuse(key, b"d", text, shares=True), rng.choice([300, 2000, 2000])
        if rng.random() < 0.6:
            memory.trim(limit - len(text), 1, layout, 0.0)
            lengths = memory.lengths
            releases, renames, forks = memory.errands()
            for each in releases:
                model_slots.pop(each, None)
            for old, new in renames:
                model_slots[new] = model_slots.pop(old)
            for source, new, length in forks:
                model_slots[new] = model_slots[source][:length]
            for each, length in lengths.items():
                model_slots[each] = model_slots[each][:length]
            texts = {entry.key: entry.tokens for entry in memory.cache.kept} | {key: text}
            model_slots[key] = model_slots.get(key, []) + [
                (key, at, text[at]) for at in range(cached, len(text))
            ]
            assert {each: tuple(slot[2] for slot in slots) for each, slots in model_slots.items()} == texts
            assert (
                len({slot for slots in model_slots.values() for slot in slots})
                == memory.used(layout) + len(text)
                <= limit
            )
            cached = len(text)
        if rng.random() < 0.1 or not memory.cache.keep(key, b"d", text[:cached], 0.0):
            memory.forget(key, {})


@pytest.mark.parametrize(
    ("stored", "age_s", "evicted"), [(0, 600, "chat"), (0, 80000, "agent"), (9984, 600, "agent")]
)
def test_eviction_weighs_the_cost_of_a_prefix_against_its_age(stored, age_s, evicted):
    cache = PrefixReuse().cache
    cache.keep("agent", b"d", (7,) * 10000, 0.0, 86400, stored=stored)
    cache.keep("chat", b"d", CHAT_A, age_s)
    assert cache.evict() == evicted


def test_blocks_that_another_prefix_has_cost_nothing():
    system = (7,) * 4096
    cache = cache_with(chat=CHAT_A, one=system + (1,) * 20, two=system + (2,) * 20).cache
    assert [cache.evict() for _ in range(3)] == ["one", "chat", "two"]
    assert not cache._index
