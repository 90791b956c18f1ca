"""Sessions that fetch KV state from another verifier. No transfer fault changes a token."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdplab.simulator.world import ALL_FEATURES
from dsdproto.effects import CloseLink, Compute, Computed, LinkUp, Reach, Received, Send
from dsdproto.policy.transfer import TransferPolicy
from dsdproto.registry import Feature, Role
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.verifier._prefix_cache.downloads import Exchange
from dsdproto.roles.work import VerifyDone
from dsdproto.session import chain_of
from dsdproto.state import _receiver
from dsdproto.state.names import block_names
from dsdproto.wire.messages import Assign, Done, Error, Fetch, Grant, Held, Part, Release
from tests.core.follower_cluster import KV_FORMAT, TransferCluster, _timed, prompt
from tests.support.simulated_cluster import contract, hello, offer

TRANSFER_MESSAGES = (Fetch, Held, Part, Grant, Done)
PROMPT_LENGTH = 1500
OLD_FEATURES = frozenset(ALL_FEATURES - {Feature.STATE})


def make_cluster(**options: Any) -> TransferCluster:
    """Two verifiers, of which the leader knows the first."""
    cluster = TransferCluster("one", **options)
    cluster.target("two", leads=False, state=KV_FORMAT)
    cluster.world.nodes["two"].run[Role.VERIFIER] = _timed(cluster.world.nodes["two"].run[Role.VERIFIER][0])
    return cluster


def test_kv_transfer_speeds_up_migration() -> None:
    request = contract(prompt(PROMPT_LENGTH), max_tokens=400)
    cluster = make_cluster()
    with_transfer_s = cluster.migrate(request)
    (assign,) = [each for each in cluster.sent("leader", Assign) if each.sources is not None]
    assert assign.sources == b"one".ljust(32, b"\0")
    assert cluster.imported_tokens("two") > PROMPT_LENGTH / 2 and cluster.verifier("two").exchange.counters.refused == 0
    baseline = make_cluster()
    without_transfer_s = baseline.migrate(request, OLD_FEATURES)
    assert not baseline.sent("leader", *TRANSFER_MESSAGES) and baseline.imported_tokens("two") == 0
    assert with_transfer_s < without_transfer_s / 4, (with_transfer_s, without_transfer_s)
    assert not any(link.up for link in cluster.state_links), "an unused connection is still open"
    assert not cluster.verifier("one").exchange.holder.transfers


def test_source_is_dialed_once_and_closed_when_unused() -> None:
    """Clause ST-13. Two sessions need the sender's state, and both end before it replies."""
    verifier = Verifier(VerifierConfig(offer(Role.VERIFIER, "m"), state=KV_FORMAT))
    verifier.handle(LinkUp(1, hello("leader", [Role.LEADER], []), ALL_FEATURES, False), 0.0)
    other = hello("holder", [Role.VERIFIER], [])
    effects = []
    for channel in (1, 3):
        request = contract(prompt(PROMPT_LENGTH), seed=channel)
        assign = Assign(session=bytes(16), contract=request, committed=(), sources=other.node_id)
        effects += verifier.handle(Received(1, channel, assign), 0.0)
    assert effects.count(Reach(other.node_id)) == 1
    for channel in (1, 3):
        verifier.handle(Received(1, channel, Release()), 0.1)
    effects = verifier.handle(LinkUp(2, other, ALL_FEATURES, True, state=True), 0.2)
    assert [effect.link for effect in effects if isinstance(effect, CloseLink)] == [2]


def test_short_prompts_are_prefilled_without_a_transfer() -> None:
    cluster = make_cluster()
    cluster.migrate(contract(prompt(200), max_tokens=100))
    assert not cluster.sent("two", Fetch)


def test_transfer_waits_for_admission() -> None:
    verifier = Verifier(VerifierConfig(offer(Role.VERIFIER, "m"), state=KV_FORMAT, max_sessions=1, max_waiting=1))
    verifier.handle(LinkUp(1, hello("leader", [Role.LEADER], []), ALL_FEATURES, False), 0.0)
    source, effects = b"h" * 32, []
    for channel, sources in ((1, None), (3, source)):
        request = contract(prompt(PROMPT_LENGTH), seed=channel)
        assign = Assign(session=bytes(16), contract=request, committed=(), sources=sources)
        effects += verifier.handle(Received(1, channel, assign), 0.0)
    (number,) = [effect.job for effect in effects if isinstance(effect, Compute)]
    assert Reach(source) not in effects
    effects = verifier.handle(Received(1, 1, Release()), 1.0)
    effects += verifier.handle(Computed(number, VerifyDone((), 128, 0, 0.1)), 1.0)
    assert Reach(source) in effects


def test_verifier_reports_that_it_exports_no_state() -> None:
    cluster = TransferCluster("one")
    cluster.target("two", leads=False, state=KV_FORMAT)
    cluster.verifier("one").exchange.form = None
    cluster.migrate(contract(prompt(PROMPT_LENGTH), max_tokens=200))
    (held, *_) = cluster.sent("one", Held)
    assert not any(held.digests) and cluster.imported_tokens("two") == 0


def test_source_of_corrupt_state_is_not_retried() -> None:
    """The digests match but the state is wrong. The seam check fails, so the prefix is recomputed (clause ST-10)."""
    cluster = make_cluster()
    run = cluster.world.nodes["one"].run[Role.VERIFIER][0]

    def export_zeros(work: Any) -> Any:
        done = run(work)
        if work.export is None or done.exported is None:
            return done
        block = bytes(len(done.exported[0]))
        return replace(done, exported=(block, _receiver.hashlib.sha256(block).digest()))

    cluster.world.nodes["one"].run[Role.VERIFIER] = (export_zeros, cluster.world.nodes["one"].run[Role.VERIFIER][1])
    cluster.migrate(contract(prompt(PROMPT_LENGTH), max_tokens=300))
    exchange = cluster.verifier("two").exchange
    assert exchange.counters.refused == 1 and cluster.imported_tokens("two") == 0
    assert exchange.shunned.keys() == {b"one".ljust(32, b"\0")}


@pytest.mark.parametrize("examples", [20, pytest.param(100, marks=pytest.mark.slow)])
def test_transfer_faults_change_no_token(examples: int) -> None:
    settings(max_examples=examples, deadline=None, derandomize=True)(given(st.data())(check_faulty_transfer))()


def check_faulty_transfer(data: st.DataObject) -> None:
    """Lost, late, duplicated or corrupted state messages, and broken connections, only cost time."""
    cluster = make_cluster()
    chances = data.draw(st.tuples(*[st.sampled_from([0, 0, 3, 30])] * 4), label="percent lost, late, twice, damaged")
    rng = data.draw(st.randoms(use_true_random=False))
    breaks = data.draw(st.none() | st.integers(1, 60), label="message at which the connection breaks")
    seen = [0]

    def intercept(sender: str, channel: int, message: Any) -> list[tuple[float, Any]]:
        seen[0] += 1
        if seen[0] == breaks:
            cluster.world.at(cluster.world.now, cluster.world.cut, cluster.state_links[-1])
        if channel == 0 or isinstance(message, Error):
            return [(0.0, message)]
        lost, late, twice, damaged = (rng.randrange(100) < chance for chance in chances)
        if lost:
            return []
        if damaged and isinstance(message, Part):
            at = rng.randrange(len(message.data))
            bits = bytes([message.data[at] ^ 1 << rng.randrange(8)])
            message = replace(message, data=message.data[:at] + bits + message.data[at + 1 :])
        return [(0.05 * rng.random() * late, message)] * (2 if twice and not isinstance(message, Fetch) else 1)

    cluster.intercept = intercept
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_receiver, "PORTION", data.draw(st.sampled_from([1 << 14, 1 << 24])))
        cluster.migrate(contract(prompt(data.draw(st.integers(300, 900))), max_tokens=150))


def test_buffered_state_is_bounded_across_sessions() -> None:
    policy = TransferPolicy(most_bytes=10 * 4096)
    cluster = TransferCluster("one", transferring=policy)
    exchange = cluster.verifier("one").exchange
    for number, taken in enumerate((6, 4, 0)):
        request = contract(prompt(64 * 6 + 1), seed=number)
        session = SimpleNamespace(key=(1, number), chain=chain_of(request), cached=0, covered=0, scope=bytes(32))
        exchange.begin(session, b"n" * 32, 0.0)
        assert exchange.wants((1, number)) == taken
    exchange.drop((1, 0))
    exchange.begin(session, b"n" * 32, 0.0)
    assert exchange.wants((1, 2)) == 6


def test_a_holder_that_stops_in_the_middle_is_replaced_by_the_next_source() -> None:
    """Blocks from the first sender are kept, and only the rest is requested from the second."""
    exchange = Exchange(KV_FORMAT)
    request = contract(prompt(64 * 6 + 1))
    session = SimpleNamespace(key=(1, 1), chain=chain_of(request), cached=0, covered=0, scope=b"s" * 32)
    nodes = [bytes([number]) * 32 for number in (1, 2)]
    exchange.begin(session, b"".join(nodes), 0.0)
    assert exchange.out == [Reach(nodes[0])]
    names = block_names(KV_FORMAT, session.scope, chain_of(request).tokens)
    blocks = {name: bytes([number]) * 4096 for number, name in enumerate(names)}
    for link, (node, count) in enumerate(zip(nodes, (2, 4)), start=10):
        peer = replace(hello("holder", [Role.VERIFIER], []), node_id=node)
        exchange.out.clear()
        exchange.up(LinkUp(link, peer, ALL_FEATURES, True, state=True), 0.0)
        (fetch,) = [effect.message for effect in exchange.out if isinstance(effect, Send)]
        wanted = [fetch.names[at : at + 32] for at in range(0, len(fetch.names), 32)]
        assert wanted == list(names[::-1])[0 if link == 10 else 2 :]
        digests = b"".join(_receiver.hashlib.sha256(blocks[name]).digest() for name in wanted)
        exchange.received(Received(link, 1, Held(digests=digests)), (), 0.1)
        for number, name in enumerate(wanted[:count]):
            exchange.received(Received(link, 1, Part(offset=4096 * number, data=blocks[name])), (), 0.2)
        if link == 10:
            exchange.received(Received(link, 1, Done()), (), 0.3)
            assert Reach(nodes[1]) in exchange.out
    start, run = exchange.meet(session, 0.4)
    assert start == 0 and run == tuple(blocks[name] for name in names)
