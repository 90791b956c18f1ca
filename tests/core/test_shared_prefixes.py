"""Prefix caching across verifiers: a shared prefix is computed once, and reused only in its domain."""

from __future__ import annotations

import hashlib
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdplab.simulator.world import ALL_FEATURES
from dsdpmodels.tm1 import Tm1Target
from dsdproto.effects import Compute, Computed, LinkUp, Reach, Received, Send
from dsdproto.policy import shared_prefixes
from dsdproto.policy.shared_prefixes import RETENTION_S, SharedPrefixes
from dsdproto.policy.transfer import TransferPolicy
from dsdproto.prefix import common_prefix_length as common
from dsdproto.registry import STATE_BLOCK, Role
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.verifier._prefix_cache.downloads import Exchange
from dsdproto.roles.work import VerifyDone
from dsdproto.session import chain_of
from dsdproto.state import _receiver
from dsdproto.state._receiver import ABSENT
from dsdproto.state.names import block_names
from dsdproto.wire.messages import Assign, Contract, Fetch, Held, Part
from tests.core.follower_cluster import KV_FORMAT, TransferCluster, prompt
from tests.support.simulated_cluster import contract, hello, offer

SYSTEM_PROMPT = prompt(1536)
"""The shared prefix: 24 blocks."""
CACHING = {"keeps": True, "shares": True}  # Reuse the prefixes of both finished and running sessions.


def question(number: int) -> tuple[int, ...]:
    return (*SYSTEM_PROMPT, *[(11 * i + 97 * number + 3) % 500 for i in range(70)])


# ---------------------------------------------------------------- sessions


@pytest.mark.slow
def test_system_prompt_is_prefilled_once_across_two_verifiers() -> None:
    cluster = TransferCluster("one", "two", **CACHING)
    contracts = [contract(question(number), max_tokens=400) for number in range(8)]
    sessions = []
    for request in contracts:
        sessions.append(cluster.open(request, leader="leader", drafters=0))
        cluster.finish(until=lambda: len(cluster.streams[sessions[-1]]) > 3)
    cluster.finish(*sessions)
    for session, request in zip(sessions, contracts):
        cluster.check(session, request)
    one, two = cluster.verifier("one"), cluster.verifier("two")
    assert one.counters.verdicts > 100 < two.counters.verdicts, "one verifier was underused"
    assert cluster.imported_tokens("one") == 0 and cluster.imported_tokens("two") > 0.9 * len(SYSTEM_PROMPT)
    assert one.memory.reused + two.memory.reused >= 6 * len(SYSTEM_PROMPT)


def cached_tokens(cluster: TransferCluster, session: bytes, request: Contract) -> int:
    stats = cluster.check(session, request).stats
    assert stats is not None
    return stats.cached or 0


def test_clients_learn_their_cached_token_counts() -> None:
    cluster = TransferCluster("one", "two", **CACHING)
    contracts = [contract(question(number), max_tokens=100) for number in range(4)]
    sessions = [cluster.open(contracts[0], leader="leader", drafters=0)]
    cluster.finish(until=lambda: len(cluster.streams[sessions[0]]) > 3)
    sessions += [cluster.open(request, leader="leader", drafters=0) for request in contracts[1:]]
    cluster.finish(*sessions)
    first, *others = (cached_tokens(cluster, session, request) for session, request in zip(sessions, contracts))
    assert (
        first == 0
        and cluster.imported_tokens("two") > 0
        and min(others) > 0.8 * len(SYSTEM_PROMPT)
        and max(others) == len(SYSTEM_PROMPT)
    )
    assert sum(others) == cluster.imported_tokens("two") + sum(
        cluster.verifier(name).memory.reused for name in ("one", "two")
    )


@pytest.mark.parametrize("checkpoint", [1024, 1530])
def test_recomputed_tokens_do_not_count_as_cached(checkpoint: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A recurrent model resumes from its last checkpoint, which may precede the point where two prompts diverge."""
    share = Tm1Target.share  # the test model's method that forks a KV cache
    monkeypatch.setattr(Tm1Target, "share", lambda target, key, source, length: share(target, key, source, checkpoint))
    cluster, found = TransferCluster("one", **CACHING), []
    for request in (contract(question(1), max_tokens=4), contract((*SYSTEM_PROMPT, 500), max_tokens=4)):
        session = cluster.open(request, leader="leader", drafters=0)
        cluster.finish(session)
        found.append(cached_tokens(cluster, session, request))
    assert found == [0, checkpoint] and cluster.verifier("one").memory.reused == len(SYSTEM_PROMPT)


@pytest.mark.parametrize("domains", [(b"a" * 32, b"b" * 32), (bytes(32), bytes(32)), (bytes(32), None)])
def test_other_domains_get_nothing(domains: tuple[bytes | None, bytes | None]) -> None:
    cluster, sessions = TransferCluster("one", "two", **CACHING), []
    for number, domain in enumerate(domains):
        sessions.append(cluster.open(contract(question(number), max_tokens=200), leader="leader", domain=domain))
        cluster.finish(until=lambda: len(cluster.streams[sessions[-1]]) > 3)
    cluster.finish(*sessions)
    first, second = cluster.sent("leader", Assign)
    assert second.sources is None and first.domain == (domains[0] if any(domains[0] or b"") else None)
    assert (
        not cluster.sent("two", Fetch) and cluster.imported_tokens("two") == cluster.verifier("one").memory.reused == 0
    )


def test_next_turn_is_routed_to_the_cached_chat() -> None:
    """Among equally loaded verifiers, the one with the cached prefix avoids a prefill."""
    cluster = TransferCluster("one", "two", **CACHING)
    busy = cluster.open(contract(prompt(80), max_tokens=60), leader="leader", domain=b"x" * 32)
    cluster.finish(until=lambda: len(cluster.streams[busy]) > 3)
    first = cluster.open(contract(question(1), max_tokens=100), leader="leader")
    cluster.finish(busy, first)
    text = (*question(1), *cluster.streams[first], *prompt(40))
    second = cluster.open(contract(text, max_tokens=20), leader="leader")
    cluster.finish(second)
    assert cluster.verifier("two").memory.reused >= len(text) - 41 and cluster.verifier("one").memory.reused == 0


def test_short_local_prefix_does_not_block_a_transfer() -> None:
    """A session that waits for another to prefill 128 shared tokens still fetches the other 1,408."""
    cluster, sessions = TransferCluster("one", "two", **CACHING), []
    greeting = (*SYSTEM_PROMPT[:128], *[499 - token for token in SYSTEM_PROMPT])
    for text in (question(1), greeting, question(2), question(3)):
        sessions.append(cluster.open(contract(text, max_tokens=300), leader="leader", drafters=0))
        if text is not greeting:  # its prefill is still running when the last session arrives
            cluster.finish(until=lambda: len(cluster.streams[sessions[-1]]) > 3)
    cluster.finish(*sessions)
    assert cluster.imported_tokens("two") > 0.8 * len(SYSTEM_PROMPT)


# ---------------------------------------------------------------- the leader's prefix index


texts = st.lists(st.integers(0, 1), min_size=1, max_size=6).map(
    lambda parts: tuple([part for part in parts for _ in range(STATE_BLOCK // 2)])
)
notes = st.lists(st.tuples(st.sampled_from([b"m", b"n"]), st.sampled_from([b"d", b"e"]), texts), max_size=6)


@given(notes, texts)
def test_index_reports_common_prefix_lengths(
    noted: list[tuple[bytes, bytes, tuple[int, ...]]], text: tuple[int, ...]
) -> None:
    index, expected = SharedPrefixes(), dict[bytes, int]()
    for node, domain, tokens in noted:
        index.note(node, domain, tokens, 0.0)
        if domain == b"d":
            shared = common(tokens, text) // STATE_BLOCK * STATE_BLOCK
            expected[node] = max(expected.get(node, 0), shared)
    assert index.held(b"d", text, 1.0) == {node: length for node, length in expected.items() if length}


def test_index_expires_entries_and_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    index = SharedPrefixes()
    index.note(b"n", b"d", SYSTEM_PROMPT, 0.0)
    index.note(b"m", b"d", SYSTEM_PROMPT[:640], 300.0)
    assert index.held(b"d", SYSTEM_PROMPT, RETENTION_S - 1) == {b"n": len(SYSTEM_PROMPT), b"m": 640}
    assert index.held(b"d", SYSTEM_PROMPT, RETENTION_S + 1) == {b"m": 640}
    monkeypatch.setattr(shared_prefixes, "MAX_BLOCKS", 15)
    index.note(b"n", b"e", SYSTEM_PROMPT[:640], 301.0)
    assert index.held(b"e", SYSTEM_PROMPT, 302.0) == {b"n": 640}
    assert index.held(b"d", SYSTEM_PROMPT, 302.0) == {b"n": 320, b"m": 320}, "the tail of a prefix expires first"


def test_prefixes_count_against_their_client_and_their_leader() -> None:
    cluster = TransferCluster("one", **CACHING)
    cluster.finish(cluster.open(contract(question(1), max_tokens=4), leader="leader"))
    cluster.finish(until=lambda: not cluster.verifier("one").sessions)
    (client,) = cluster.leader.shared_prefixes._by_client
    assert client in {each.node_id for each in cluster.leader.links.values() if each.does(Role.CLIENT)}
    assert [left.leader for left in cluster.verifier("one").memory.cache.kept] == [b"leader".ljust(32, b"\0")]


def test_a_session_that_runs_for_long_is_not_forgotten() -> None:
    cluster = TransferCluster("one", "two", **CACHING)
    first = cluster.open(contract(question(1), max_tokens=4000), leader="leader")
    cluster.finish(until=lambda: len(cluster.streams[first]) > 3)
    (session,) = cluster.leader.sessions.values()
    session.noted -= RETENTION_S
    cluster.leader.shared_prefixes = SharedPrefixes()
    second = cluster.open(contract(question(2), max_tokens=10), leader="leader")
    cluster.finish(second)
    assert cluster.sent("leader", Assign)[1].sources == b"one".ljust(32, b"\0")


# ---------------------------------------------------------------- KV transfer between verifiers


def _has_blocks(verifier: Verifier, names: tuple[bytes, ...], link: int) -> list[bool]:
    """Return whether the verifier reports having each of these blocks."""
    verifier.handle(LinkUp(link, hello("taker", [Role.VERIFIER], []), ALL_FEATURES, False, state=True), 1.0)
    effects = verifier.handle(Received(link, 1, Fetch(names=b"".join(names), until=0)), 1.0)
    while jobs := [effect for effect in effects if isinstance(effect, Compute)]:
        assert jobs[0].work.export is not None
        block = bytes(KV_FORMAT.block_bytes)
        done = VerifyDone((), None, 0, 0.001, exported=(block, hashlib.sha256(block).digest()))
        effects = verifier.handle(Computed(jobs[0].job, done), 1.0)
    (held,) = [effect.message for effect in effects if isinstance(effect, Send) and isinstance(effect.message, Held)]
    return [held.digests[at : at + 32] != ABSENT for at in range(0, len(held.digests), 32)]


@given(texts, texts, st.sampled_from([None, b"d" * 32]), st.sampled_from([b"d" * 32, b"e" * 32]))
@settings(deadline=None)
def test_verifier_exports_only_blocks_of_the_domain(
    theirs: tuple[int, ...], text: tuple[int, ...], domain: bytes | None, other: bytes
) -> None:
    """Naming a private suffix requires its tokens, and a session without a domain shares nothing."""
    verifier = Verifier(VerifierConfig(offer(Role.VERIFIER, "m"), state=KV_FORMAT))
    verifier.handle(LinkUp(1, hello("leader", [Role.LEADER], []), ALL_FEATURES, False), 0.0)
    request = contract((*theirs, 1))
    effects = verifier.handle(
        Received(1, 1, Assign(session=bytes(16), contract=request, committed=(), domain=domain)), 0.0
    )
    (job,) = [effect.job for effect in effects if isinstance(effect, Compute)]
    verifier.handle(Computed(job, VerifyDone((), len(theirs), 0, 0.1)), 0.5)
    scope = chain_of(request).digest_at(0)
    if names := block_names(KV_FORMAT, other, text):
        shared = common(theirs, text) // STATE_BLOCK if domain == other else 0
        assert _has_blocks(verifier, names, 2) == [number < shared for number in range(len(names))]
    if names := block_names(KV_FORMAT, scope, theirs):
        assert _has_blocks(verifier, names, 3) == [domain is None] * len(names)


@pytest.mark.parametrize("max_blocks", [8, 1000])
def test_shared_prefix_is_fetched_despite_a_long_unshared_suffix(
    monkeypatch: pytest.MonkeyPatch, max_blocks: int
) -> None:
    """The last blocks are requested first and the sender has none. That must not exhaust memory or end the fetch."""
    monkeypatch.setattr(_receiver, "PORTION", 4 * KV_FORMAT.block_bytes)
    exchange = Exchange(KV_FORMAT, TransferPolicy(most_bytes=max_blocks * KV_FORMAT.block_bytes))
    request, holder = contract((*SYSTEM_PROMPT, *prompt(200 * STATE_BLOCK))), hello("holder", [Role.VERIFIER], [])
    session = SimpleNamespace(key=(1, 1), chain=chain_of(request), cached=0, covered=0, scope=b"s" * 32)
    names = block_names(KV_FORMAT, session.scope, session.chain.tokens)
    available = {name: bytes([number]) * KV_FORMAT.block_bytes for number, name in enumerate(names[:6])}
    exchange.begin(session, holder.node_id, 0.0)
    assert exchange.out.pop() == Reach(holder.node_id)
    exchange.up(LinkUp(2, holder, ALL_FEATURES, True, state=True), 0.0)
    now, requests = 0.0, 0
    while fetches := [each for each in exchange.out if isinstance(each, Send) and isinstance(each.message, Fetch)]:
        exchange.out.clear()
        for fetch in fetches:
            now, requests = now + 0.3, requests + 1
            session.cached = min(session.cached + 20, 2 * STATE_BLOCK)
            exchange.meet(session, now)
            text = fetch.message.names
            wanted = [text[at : at + 32] for at in range(0, len(text), 32)]
            assert len(wanted) <= max_blocks
            digests = [hashlib.sha256(available[name]).digest() if name in available else ABSENT for name in wanted]
            exchange.received(Received(2, fetch.channel, Held(digests=b"".join(digests))), (), now)
            offset = 0
            for name in [name for name in wanted if name in available]:
                exchange.received(Received(2, fetch.channel, Part(offset=offset, data=available[name])), (), now)
                offset += KV_FORMAT.block_bytes
    start, run = exchange.meet(session, now)
    assert run == tuple(available[name] for name in names[start // STATE_BLOCK : 6]) and run
    assert requests < 40 if max_blocks == 8 else requests < 10, "finding the shared prefix took too many requests"
