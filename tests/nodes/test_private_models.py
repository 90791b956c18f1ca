"""Clients never see or choose the node of a sidecar or of the vLLM plugin."""

import json
from dataclasses import replace

import pytest
import trio

from dsdproto._private_models import is_engine
from dsdproto.registry import Role
from dsdproto.roles._external_verifier import ExternalVerifier
from reference_nodes.cli.main import main
from reference_nodes.display.overview import Overview
from reference_nodes.engine.process import offer_of
from reference_nodes.http.health import has_verifier
from reference_nodes.node import open_node
from reference_nodes.sessions import NoLeader, SessionFailed
from reference_nodes.status import status_document
from reference_nodes.text.models.catalogue import Catalogue
from reference_nodes.text.response.generation import generate
from reference_nodes.trust import create_identity
from tests.support.live_nodes import TARGET, LiveCluster, contract, in_trio, vocabulary

ROLES = (Role.CLIENT, Role.LEADER, Role.VERIFIER)
RELEASED_NAMES = ["sidecar-0a1b2c3d", "vllm-0a1b2c3d4e5f"]


def open_engine(testbed, name):
    size, digest = vocabulary()
    offer = offer_of({"name": name, "vocabulary_size": size, "vocabulary_digest": digest.hex(), "max_context": 4096})
    return open_node(testbed.config(*ROLES, target=None), seats=ExternalVerifier(offer, 4))


@pytest.mark.parametrize("name", RELEASED_NAMES)
@in_trio
async def test_commands_use_only_the_clusters_model(name, tmp_path, monkeypatch, capsys):
    async def command(*argv):
        peers = ["--peer", engine.address, "--peer", node.address, "--no-mdns"]
        assert await trio.to_thread.run_sync(main, [*argv, *peers]) == 0
        return capsys.readouterr().out

    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    testbed = LiveCluster.create(tmp_path)
    create_identity(testbed.cluster, tmp_path, "client")
    async with open_engine(testbed, name) as engine, open_node(testbed.config(*ROLES, peers=(engine.address,))) as node:
        await node.wait_for(Role.VERIFIER)
        assert list(Catalogue(node).offers()) == [TARGET]
        assert json.loads(await command("run", "Hi", "-n", "2", "--json"))["model"] == TARGET
        assert (await command("status")).startswith(f"All is well: {TARGET} is available.")
        assert [each["model"] for each in json.loads(await command("ps", "--json"))] == [TARGET]
        namesake = replace(node.hello.models[0], name=name)
        assert not is_engine(replace(node.hello, models=(namesake,)))


@in_trio
async def test_engine_is_neither_a_leader_nor_a_verifier_for_others(tmp_path):
    testbed = LiveCluster.create(tmp_path)
    async with open_engine(testbed, RELEASED_NAMES[0]) as engine:
        assert Overview([status_document(engine)]).lines() == ["All is well: an inference engine is connected."]
        async with open_node(testbed.config(Role.CLIENT, peers=(engine.address,))) as client:
            await client.wait_for(Role.LEADER)
            with pytest.raises(NoLeader):
                await client.leader_link(None, 0)
        async with open_node(testbed.config(Role.CLIENT, Role.LEADER, peers=(engine.address,))) as leader:
            await leader.wait_for(Role.VERIFIER)
            assert not await has_verifier(leader)
            with pytest.raises(SessionFailed, match="no verifier is connected"):
                await generate(leader, contract())
