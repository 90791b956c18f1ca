"""KV transfer between real nodes: a session's new verifier fetches the state that the old one computed."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from dsdpmodels.tm1 import Tm1Target
from dsdproto.registry import STATE_BLOCK, Role
from dsdproto.roles.leader import Leader
from dsdproto.roles.verifier import Verifier
from dsdproto.roles.verifier._prefix_cache.downloads import Exchange
from reference_nodes.client import end_session, open_session
from reference_nodes.lifecycle.draining import count_verified_sessions, leave
from reference_nodes.node import Node, open_node
from tests.support.live_nodes import TARGET, LiveCluster, contract, in_trio, target_only

PROMPT = tuple(token % 500 for token in range(7, 3007))
LONG_STREAM_TOKENS = 10_000


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> LiveCluster:
    return LiveCluster.create(Path(tmp_path_factory.mktemp("testbed")))


def kv_exchange(node: Node) -> Exchange:
    verifier = node.host.machine.roles[Role.VERIFIER]
    assert isinstance(verifier, Verifier)
    return verifier.exchange


def disable_block_prefill(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the target prefill only the tail after the last full block, so that it must fetch the blocks."""
    target = node.host.executors[Role.VERIFIER].backend  # type: ignore[attr-defined]
    assert isinstance(target, Tm1Target)  # The deterministic test model.

    def prefill(key: Hashable, prefix: Sequence[int], budget: int) -> int:
        num_cached = target.cached(key, prefix)
        return num_cached if num_cached < len(PROMPT) - STATE_BLOCK else Tm1Target.prefill(target, key, prefix, budget)

    monkeypatch.setattr(target, "prefill", prefill)


@in_trio
async def test_a_session_moves_and_its_state_is_fetched(testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(testbed.config(Role.LEADER)))
        peers = (str(leader.address),)
        first = await stack.enter_async_context(open_node(testbed.config(Role.VERIFIER, target=TARGET, peers=peers)))
        client = await stack.enter_async_context(open_node(testbed.config(Role.CLIENT, host=None, peers=peers)))
        await leader.wait_for(Role.VERIFIER)
        async with open_session(client, contract(LONG_STREAM_TOKENS, prompt=PROMPT)) as session:
            while len(session.tokens) < 20:
                await anext(session)
            peers = (*peers, str(first.address))
            second = await stack.enter_async_context(
                open_node(testbed.config(Role.VERIFIER, target=TARGET, peers=peers))
            )
            disable_block_prefill(second, monkeypatch)
            await leader.wait_for(Role.VERIFIER, 2)
            await second.wait_for(Role.VERIFIER)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(leave, first)
                while count_verified_sessions(first):
                    await anext(session)
            for _ in range(20):
                await anext(session)
            assert count_verified_sessions(second) == 1
            await end_session(client, session)
            await session.finish()
        assert session.tokens == target_only(contract(len(session.tokens), prompt=PROMPT))
        assert kv_exchange(second).counters.adopted >= len(PROMPT) // STATE_BLOCK * STATE_BLOCK
        assert kv_exchange(first).counters.given >= len(PROMPT) // STATE_BLOCK * 4096
        assert kv_exchange(second).counters.refused == 0


@in_trio
async def test_shared_prefix_is_fetched_from_another_verifier(
    testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without an explicit domain, the second verifier fetches what the first computed for another session."""
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(testbed.config(Role.LEADER)))
        peers = (str(leader.address),)
        first = await stack.enter_async_context(open_node(testbed.config(Role.VERIFIER, target=TARGET, peers=peers)))
        client = await stack.enter_async_context(open_node(testbed.config(Role.CLIENT, host=None, peers=peers)))
        await leader.wait_for(Role.VERIFIER)
        async with open_session(client, contract(LONG_STREAM_TOKENS, prompt=(*PROMPT, 7, 8, 9))) as busy:
            while len(busy.tokens) < 20:
                await anext(busy)
            peers = (*peers, str(first.address))
            second = await stack.enter_async_context(
                open_node(testbed.config(Role.VERIFIER, target=TARGET, peers=peers))
            )
            disable_block_prefill(second, monkeypatch)
            await leader.wait_for(Role.VERIFIER, 2)
            await second.wait_for(Role.VERIFIER)
            request = contract(30, prompt=(*PROMPT, *range(100, 200)))
            async with open_session(client, request) as session:
                await session.finish()
            assert session.tokens == target_only(request)
            assert kv_exchange(second).counters.adopted == len(PROMPT) // STATE_BLOCK * STATE_BLOCK


def leader_of(node: Node) -> Leader:
    machine = node.host.machine.roles[Role.LEADER]
    assert isinstance(machine, Leader)
    return machine


@in_trio
async def test_client_has_the_same_cache_domain_on_every_leader(testbed: LiveCluster) -> None:
    async with AsyncExitStack() as stack:
        configs = [testbed.config(Role.LEADER, Role.VERIFIER) for _ in range(2)]
        leaders = [await stack.enter_async_context(open_node(config)) for config in configs]
        peers = tuple([str(node.address) for node in leaders])
        domains = []
        for _ in range(2):
            client = await stack.enter_async_context(open_node(testbed.config(Role.CLIENT, host=None, peers=peers)))
            for node in leaders:
                async with open_session(client, contract(LONG_STREAM_TOKENS), leader=node.node_id) as session:
                    await anext(session)
                    domains += [each.domain for each in leader_of(node).sessions.values()]
        assert domains[0] == domains[1] != domains[2] == domains[3] and None not in domains
        secrets = [leader_of(node).config.secret for node in leaders]
    async with open_node(configs[0]) as again:
        assert leader_of(again).config.secret == secrets[0] != secrets[1]
