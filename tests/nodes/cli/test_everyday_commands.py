"""``dsdp stop``, ``ps``, ``list`` and ``rm``, against a real node on loopback."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager

import pytest
import trio

from dsdproto.registry import Role
from reference_nodes.cli.main import main
from reference_nodes.cluster.loaded_view import loaded_models
from reference_nodes.local.pid_file import hold_pid_file, process_of, take_request
from reference_nodes.node import open_node
from reference_nodes.trust import create_identity
from tests.support.live_nodes import TARGET, LiveCluster, in_trio
from tests.support.tiny_gguf import write_gguf
from tests.support.waiting import until


@pytest.fixture
def testbed(tmp_path, monkeypatch):
    from huggingface_hub import constants

    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    testbed = LiveCluster.create(tmp_path / "home")
    create_identity(testbed.cluster, testbed.home, "client")
    return testbed


@pytest.fixture
def dsdp(capsys):
    async def run(*words, code=0):
        capsys.readouterr()
        returned = await trio.to_thread.run_sync(main, words)
        out, err = capsys.readouterr()
        assert returned == code, out + err
        return out if "--json" in words else out + err

    return run


@asynccontextmanager
async def running(testbed, target):
    """Run the default node until it is drained, and yield the option that finds it."""
    identity = create_identity(testbed.cluster, testbed.home, "default")
    config = testbed.config(Role.VERIFIER, Role.DRAFTER, identity=identity, target=target, draft="ngram")

    async def serve(task_status):
        with hold_pid_file(identity.directory):
            async with open_node(config) as node:
                task_status.started(node)
                await until(lambda: take_request(identity.directory))

    async with trio.open_nursery() as nursery:
        yield f"--peer={(await nursery.start(serve)).address}"
        nursery.cancel_scope.cancel()


@in_trio
async def test_ps_lists_the_loaded_models(testbed, dsdp):
    assert "no nodes are reachable" in await dsdp("ps", "--no-mdns", code=1)
    async with running(testbed, TARGET) as peer:
        rows = json.loads(await dsdp("ps", peer, "--json"))
        lines = [line.split() for line in (await dsdp("ps", peer)).splitlines()]
    assert [(row["model"].partition(":")[0], row["role"]) for row in rows] == [
        ("ngram", "drafter"),
        ("tm-1", "verifier"),
    ]
    assert lines[0] == ["model", "machine", "role", "context"]
    assert [line[:3] for line in lines[1:]] == [[row["model"], row["machine"], row["role"]] for row in rows]
    assert lines[1][3] == "unlimited" and rows[1]["max_context"] > 0


def test_odd_status_documents_are_read_safely():
    documents = [{}, {"models": 3}, {"node": [], "models": [{"name": "a\x1b[2J\nb", "max_context": "x"}]}]
    (model,) = loaded_models(documents)
    assert model.model.isprintable() and model.max_context == 0


@in_trio
async def test_stop_checks_the_model_and_then_stops_the_node(testbed, dsdp):
    directory = testbed.home / "nodes" / "default"
    async with running(testbed, TARGET) as peer:
        assert "smollm2 is not loaded" in await dsdp("stop", "smollm2", peer, code=1)
        assert "also serves tm-1" in await dsdp("stop", "ngram", peer, code=1)
        assert "did not respond" in await dsdp("stop", TARGET, "--no-mdns", code=1)
        assert process_of(directory) is not None
        assert "stops the whole node" in await dsdp("stop", TARGET, peer)
        assert process_of(directory) is None
    assert json.loads(await dsdp("stop", TARGET, "--json", code=1))["error"]["code"] == "not-running"


@in_trio
async def test_stop_needs_no_model(testbed, dsdp):
    async with running(testbed, TARGET):
        assert json.loads(await dsdp("stop", "--json"))["drained"]


@in_trio
async def test_list_and_rm(testbed, dsdp, tmp_path):
    paths = [str(write_gguf(tmp_path / f"{name}.gguf", seed=seed)) for seed, name in enumerate("ab")]
    for path in paths:
        await dsdp("models", path)  # Converts it.
    assert (await dsdp("list")).rstrip() == (await dsdp("models")).partition("\n\n")[0].rstrip()
    assert {row["model"] for row in json.loads(await dsdp("list", "--json"))} == set(paths)
    assert [json.loads(line)["removed"] for line in (await dsdp("rm", *paths, "--json")).splitlines()] == paths
    assert await dsdp("list", "--json") == "[]\n" and (tmp_path / "a.gguf").exists()
    await dsdp("rm", "smollm2", code=1)


@in_trio
async def test_a_model_in_use_is_not_removed_silently(testbed, dsdp, tmp_path):
    used, idle = (str(write_gguf(tmp_path / f"{name}.gguf", seed=n)) for n, name in enumerate(("used", "idle")))
    await dsdp("models", idle)
    async with running(testbed, used) as peer:
        assert f"node 'default' is using {used}" in await dsdp("rm", idle, used, peer, code=1)
        assert json.loads(await dsdp("rm", used, "--no-mdns", "--json", code=1))["error"]["code"] == "model-in-use"
        assert len(json.loads(await dsdp("list", "--json"))) == 2
        await dsdp("rm", idle, peer)
        await dsdp("rm", used, "--force")
        assert await dsdp("list", "--json") == "[]\n"
        await dsdp("models", used)
        assert "warning: node 'default' is running" in await dsdp("models", "--remove", used)
