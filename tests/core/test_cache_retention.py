"""Longer cache retention (spec/retention.md), on a simulated clock."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdplab.simulator.world import ALL_FEATURES
from dsdproto.policy.shared_prefixes import SharedPrefixes
from dsdproto.registry import STATE_BLOCK, Feature, Role
from dsdproto.roles.client import Client
from dsdproto.roles.verifier._prefix_cache.entries import PrefixCache
from dsdproto.roles.verifier._prefix_cache.memory import PrefixReuse
from dsdproto.roles.work import CacheLayout
from tests.support.simulated_cluster import Cluster, contract

PROMPT = tuple(range(2 * STATE_BLOCK))


@pytest.mark.parametrize("role", [Role.VERIFIER, Role.DRAFTER])
@pytest.mark.parametrize(
    ("requested", "cap", "expected"),
    [(None, 86400, 600), (3600, 86400, 3600), (3600, 900, 900), (None, 60, 60), (3600, 0, 0)],
)
def test_prefix_expires_after_the_capped_retention(role, requested, cap, expected):
    cluster = Cluster()
    cluster.target(keeps=True, shares=True, max_retention_s=cap)  # with prefix caching
    drafter = cluster.drafter("drafter", 0.9, prefix_cache=CacheLayout(), max_retention_s=cap)
    verifier = cluster.world.nodes["target"].machine.roles[Role.VERIFIER]
    memory = verifier.memory if role is Role.VERIFIER else drafter.cache.memory
    cluster.finish(cluster.open(contract(PROMPT, max_tokens=20), retention_s=requested))
    cluster.finish(until=lambda: not drafter.sessions)
    ended = cluster.world.now
    cluster.finish(until=lambda: not memory.cache.kept)
    assert cluster.world.now - ended == pytest.approx(expected, abs=1)


def test_client_omits_retention_for_an_older_leader():
    client = Client(bytes(16), contract(PROMPT), 0, False, retention_s=3600)
    (sent,) = client.open(1, 1, ALL_FEATURES - {Feature.RETENTION})
    assert sent.message.retention_s is None


def test_leader_routes_to_a_retained_prefix():
    cluster = Cluster()
    leader = cluster.target(keeps=True, shares=True)
    domain = b"d" * 32
    cluster.finish(cluster.open(contract(PROMPT, max_tokens=2), domain=domain, retention_s=3600))
    assert leader.shared_prefixes.held(domain, PROMPT, cluster.world.now + 3500)
    assert not leader.shared_prefixes.held(domain, PROMPT, cluster.world.now + 3601)


def test_shared_system_prompt_does_not_shorten_an_index_entry():
    index = SharedPrefixes()
    index.note(b"node", b"d", PROMPT, 0.0, seconds=3600)
    index.note(b"node", b"d", PROMPT[:STATE_BLOCK], 1.0)
    assert index.held(b"d", PROMPT, 3000.0) == {b"node": len(PROMPT)}  # cached tokens by node


def test_followers_may_displace_a_prefix_after_ten_minutes():
    memory = PrefixReuse()
    memory.cache.keep("chat", b"d", PROMPT, 0.0, 3600)  # key, cache domain, tokens, time, retention in seconds
    assert memory.reserved(CacheLayout()) == len(PROMPT)
    memory.trim(None, 0, CacheLayout(), memory.new_expiry())
    assert memory.reserved(CacheLayout()) == 0
    assert memory.reuse("next", b"d", (*PROMPT, 1), shares=True) == len(PROMPT)


@given(st.lists(st.integers(600, 3000), max_size=10), st.integers(10, 3100))
def test_retention_decides_expiry_but_not_eviction_order(retentions, now):
    cache = PrefixCache()
    for ended, seconds in enumerate(retentions):
        cache.keep(ended, b"d", PROMPT, ended, seconds)
    alive = [ended for ended, seconds in enumerate(retentions) if now < ended + seconds]
    assert sorted(cache.shrink(None, now) + alive) == list(range(len(retentions)))
    assert cache.shrink(0, now) == alive
