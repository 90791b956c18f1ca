"""The KV slot pool never allocates a slot twice, and keeps a session's slots together even after long use."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, strategies

from dsdpmodels.own.kv import SessionCache
from dsdpmodels.own.slots import PAGE, Slots

NUM_SLOTS = 5 * PAGE + 7


STEPS = strategies.tuples(strategies.sampled_from(["take", "give", "share"]), strategies.integers(0))


@given(strategies.lists(STEPS))
def test_slot_ownership_is_tracked(steps: list[tuple[str, int]]) -> None:
    """Allocate, share and release slots at random, and compare with plain reference counts."""
    slots, ref_counts = Slots(NUM_SLOTS), dict[int, int]()
    for action, number in steps:
        near = list(ref_counts)[number % len(ref_counts)] if ref_counts else -1
        if action == "take":
            slot = slots.take(*[near] * (number % 3))
            assert 0 <= slot < NUM_SLOTS and slot not in ref_counts
            ref_counts[slot] = 1
        elif ref_counts and action == "share":
            slots.share(near)
            ref_counts[near] += 1
        elif ref_counts:
            slots.give(near)
            ref_counts[near] -= 1
            if not ref_counts[near]:
                del ref_counts[near]
        assert len(slots) == NUM_SLOTS - len(ref_counts)


def test_the_pool_holds_as_many_positions_as_it_has_slots() -> None:
    slots = Slots(NUM_SLOTS)
    caches = [SessionCache(slots) for _ in range(3)]
    for number in range(NUM_SLOTS):
        caches[number % 3].extend(number)
    assert sorted(slot for cache in caches for slot in cache.chain.tolist()) == list(range(NUM_SLOTS))
    with pytest.raises(IndexError):
        caches[0].extend(0)
    caches[1].clear()
    assert len(slots) == len(range(1, NUM_SLOTS, 3))


def test_sessions_of_an_old_pool_lie_in_pages() -> None:
    """Simulate a long-running node: sessions grow alternately, have drafts rejected, and end."""
    rng = random.Random(seed := 5)
    slots = Slots(40 * PAGE)
    caches = [SessionCache(slots) for _ in range(6)]
    for _ in range(20_000):
        cache = rng.choice(caches)
        if len(cache.tokens) > 4 * PAGE:
            cache.clear()
        cache.extend(rng.randrange(9))
        for token in range(rng.randrange(4)):
            cache.add(cache.root, token)
        cache.keep_only(())
    for cache in caches:
        pages = len({slot // PAGE for slot in cache.chain.tolist()})
        assert pages <= len(cache.tokens) // PAGE + 2, f"seed {seed}"


def test_new_pool_touches_only_needed_memory() -> None:
    slots = Slots(100 * PAGE)
    for _ in range(50):
        cache = SessionCache(slots)
        for token in range(2 * PAGE):
            cache.extend(token)
        assert max(cache.chain.tolist()) < 2 * PAGE
        cache.clear()
