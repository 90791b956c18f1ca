"""A client does not guess the default model while its leader's report is missing."""

from argparse import Namespace
from contextlib import asynccontextmanager

import pytest
import trio

from dsdproto.registry import Role
from reference_nodes.cli.leader import _with_model
from reference_nodes.node import open_node
from reference_nodes.text.catalogue import Catalogue
from reference_nodes.text.errors import RequestError
from tests.nodes.control.up_cluster import in_swarm
from tests.support.live_nodes import TARGET


@asynccontextmanager
async def open_with_silent_leader(swarm, monkeypatch, *roles):
    """Yield a node that is linked to a leader, and a function that lets the leader send its reports."""
    leader = await swarm.up()
    with monkeypatch.context() as patch:
        patch.setattr(leader.node.reports, "_send", lambda links: trio.current_time() + 1)
        async with open_node(swarm.testbed.config(*roles, peers=(leader.node.address,))) as node:
            await swarm.until(lambda: node.links_to(Role.LEADER), 5)
            yield node, patch.undo


@in_swarm
async def test_api_request_without_a_model_is_refused_until_the_report(swarm, monkeypatch: pytest.MonkeyPatch):
    async with open_with_silent_leader(swarm, monkeypatch, Role.CLIENT) as (node, resume):
        catalogue = Catalogue(node)
        for _ in range(2):  # The missing default must not be cached.
            with pytest.raises(RequestError) as caught:
                await catalogue.find(None)
            assert caught.value.code == "model_unavailable"
            assert caught.value.retry
        assert (await catalogue.find(TARGET)).name == TARGET
        resume()
        await node.reports.wait_for_report()
        assert (await catalogue.find(None)).name == TARGET


@in_swarm
async def test_command_uses_only_a_named_and_loaded_model_until_the_report(swarm, monkeypatch: pytest.MonkeyPatch):
    async with open_with_silent_leader(swarm, monkeypatch, Role.CLIENT) as (node, resume):
        (link,) = node.links_to(Role.LEADER)

        async def candidates(model):
            _, offers = await _with_model(Namespace(model=model, quiet=True), node, link, voting=False)
            return list(offers)

        for model in (None, "tm-1:v=512,s=4"):
            with pytest.raises(RequestError) as caught:
                await candidates(model)
            assert caught.value.code == "model_unavailable"
        assert await candidates(TARGET) == [TARGET]
        resume()
        await node.reports.wait_for_report()
        assert await candidates(None) == [TARGET]


@in_swarm
async def test_silent_peer_does_not_block_another_leader(swarm, monkeypatch: pytest.MonkeyPatch):
    async with open_with_silent_leader(swarm, monkeypatch, Role.CLIENT, Role.LEADER, Role.VERIFIER) as (node, _):
        assert (await Catalogue(node).find(None)).name == TARGET
