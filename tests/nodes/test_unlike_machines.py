"""Live nodes that run one model on different engines. llama.cpp without batch invariance stands in for a GPU."""

import json
import shutil

import pytest
import trio

from dsdpmodels.compute import Compute
from dsdpmodels.files._revision import source_id
from dsdpmodels.files.models_store import locate
from dsdproto.registry import Role
from reference_nodes.client import make_contract, open_session
from reference_nodes.lifecycle.notices import notices
from reference_nodes.node import open_node
from tests.models.popular_gguf import popular_gguf
from tests.support.live_nodes import BackgroundNode, LiveCluster, VerdictGate, in_trio, reset, vocabulary
from tests.support.tiny_hf import write_folder

pytest.importorskip("xllamacpp")

ENGINES = {
    "cpu": Compute("own", "cpu", 1, cache_tokens=1024),
    "gpu": Compute("llama.cpp", "cpu", 1, cache_tokens=1024, batch_invariant=False),
    "torch": Compute("torch", "cpu", 1, cache_tokens=1024),
}
PROMPT = [5, 6, 7]


@pytest.fixture
def testbed(tmp_path, monkeypatch):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path))
    return LiveCluster.create(tmp_path)


def write_model(folder, kind):
    if kind == "gguf":
        return str(popular_gguf(folder, "qwen3-8b", "Q8_0"))
    return str(write_folder(folder / "tiny", 1))


async def read_until_paused(session, gate):
    await gate.stopped()
    while not session.tokens:
        await session.change()
    return session.tokens


@pytest.mark.usual("gguf-cpu-gpu", "gguf-gpu-cpu")
@pytest.mark.parametrize("case", ["gguf-cpu-gpu", "gguf-gpu-cpu", "folder-gpu-cpu", "folder-torch-gpu"])
@in_trio
async def test_response_survives_its_verifier(testbed, case):
    kind, *engines = case.split("-")
    model = write_model(testbed.home, kind)
    async with open_node(testbed.config(Role.CLIENT, Role.LEADER)) as leader, trio.open_nursery() as nursery:
        machines = []
        for engine in engines:
            config = testbed.config(Role.VERIFIER, target=model, compute=ENGINES[engine], peers=(leader.address,))
            machines.append(await BackgroundNode.start(nursery, config))
            await leader.wait_for(Role.VERIFIER, len(machines))
        assert not notices(leader)
        gate = VerdictGate(machines[0].node, leader, wait_for_drafts=False)
        gate.stop(len(PROMPT) + 8)
        async with open_session(leader, make_contract(vocabulary(model), PROMPT, max_tokens=24)) as session:
            delivered = await read_until_paused(session, gate)
            await machines[0].leave()
            await session.finish()
        await machines[1].leave()
    assert len(delivered) < len(session.tokens) == 24 and session.tokens[: len(delivered)] == delivered
    assert session.started.profile == bytes(32)


@pytest.mark.usual("gpu-cpu")
@pytest.mark.parametrize(("first", "second"), [("gpu", "cpu"), ("cpu", "gpu")])
@in_trio
async def test_client_continues_at_the_other_machines_leader(testbed, first, second):
    model, roles = write_model(testbed.home, "gguf"), (Role.LEADER, Role.VERIFIER)
    async with trio.open_nursery() as nursery:
        lost = await BackgroundNode.start(nursery, testbed.config(*roles, target=model, compute=ENGINES[first]))
        config = testbed.config(Role.CLIENT, *roles, target=model, compute=ENGINES[second], peers=(lost.node.address,))
        async with open_node(config) as node:
            await lost.node.wait_for(Role.VERIFIER)
            gate = VerdictGate(lost.node, wait_for_drafts=False)
            gate.stop(len(PROMPT) + 8)
            request = make_contract(vocabulary(model), PROMPT, max_tokens=24)
            async with open_session(node, request, leader=lost.node.node_id, cut_for=30) as session:
                delivered = await read_until_paused(session, gate)
                reset(node)
                await lost.leave()
                await session.finish()
    assert session.leader == node.node_id
    assert len(delivered) < len(session.tokens) == 24 and session.tokens[: len(delivered)] == delivered


@in_trio
async def test_client_continues_at_a_replica_that_starts_after_the_failure(testbed):
    model, roles = write_model(testbed.home, "gguf"), (Role.LEADER, Role.VERIFIER)
    async with trio.open_nursery() as nursery:
        lost = await BackgroundNode.start(nursery, testbed.config(*roles, target=model, compute=ENGINES["gpu"]))
        gate = VerdictGate(lost.node, wait_for_drafts=False)
        gate.stop(len(PROMPT) + 8)
        async with (
            open_node(testbed.config(Role.CLIENT, peers=(lost.node.address,))) as node,
            open_session(node, make_contract(vocabulary(model), PROMPT, max_tokens=24), cut_for=30) as session,
        ):
            delivered = await read_until_paused(session, gate)
            reset(node)
            await lost.leave()
            async with open_node(testbed.config(*roles, target=model, compute=ENGINES["cpu"], peers=(node.address,))):
                await session.finish()
    assert len(delivered) < len(session.tokens) == 24 and session.tokens[: len(delivered)] == delivered


def test_source_depends_on_content_and_not_on_location(testbed):
    def source_of(folder, suffix=""):
        return source_id(locate(f"{folder}{suffix}"))

    folder = write_folder(testbed.home / "a" / "tiny", 1)
    copy = shutil.copytree(folder, testbed.home / "b" / "tiny")
    config = json.loads((copy / "config.json").read_text())
    (copy / "config.json").write_text(json.dumps(config, indent=7))
    assert source_of(copy) == source_of(folder)
    sources = {source_of(folder), source_of(folder, ":q4"), source_of(write_folder(testbed.home / "c" / "tiny", 2))}
    (copy / "config.json").write_text(json.dumps(config | {"rms_norm_eps": 0.01}))
    sources.add(source_of(copy))
    (copy / "generation_config.json").write_text('{"suppress_tokens": [3]}')
    assert len(sources | {source_of(copy)}) == 5
