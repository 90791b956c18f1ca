"""Models that another node serves, asked for by name: the tokenizer comes from the hub, never from a path here."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import openai
import pytest
import trio
from huggingface_hub import constants

import dsdp
from dsdpmodels.base import ModelError
from dsdpmodels.files._served_names import recall
from dsdpmodels.files.models_store import meant
from dsdproto.registry import Role
from reference_nodes.cli import chat_command
from reference_nodes.cli.leader import vocabulary_for
from reference_nodes.errors import UsageError
from reference_nodes.http import HttpSide
from reference_nodes.node import Node
from reference_nodes.text.models import catalogue
from reference_nodes.text.vocabulary import Vocabulary
from tests.http.servers import client_of, start_http
from tests.support.hub_server import Hub, allow_only, serve_hub
from tests.support.live_nodes import BackgroundNode, LiveCluster, in_trio
from tests.support.scripted_model import write_scripted_model

RESPONSE = ["Forty", " two", " indeed"]
HUB_NAME = "HuggingFaceTB/SmolLM2-360M-Instruct"
HELLO: Any = [{"role": "user", "content": "hello"}]


@pytest.fixture(autouse=True)
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    write_scripted_model(tmp_path / "hub" / HUB_NAME, RESPONSE)
    with serve_hub(tmp_path / "hub") as server:
        monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
        allow_only(monkeypatch, server.url)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        yield server


@pytest.fixture
def testbed(tmp_path: Path) -> LiveCluster:
    return LiveCluster.create(tmp_path / "testbed")


@asynccontextmanager
async def open_remote_server(testbed: LiveCluster, model: str) -> AsyncIterator[Node]:
    """Run a node with the model, whose downloads are hidden from the client as if on another machine."""
    from dsdpmodels._download import obtain

    await trio.to_thread.run_sync(obtain, model)
    async with trio.open_nursery() as nursery:
        background = await BackgroundNode.start(nursery, testbed.config(Role.LEADER, Role.VERIFIER, target=model))
        for folder in (constants.HF_HUB_CACHE, testbed.home.parent / "home"):
            shutil.rmtree(folder, ignore_errors=True)
        yield background.node
        await background.leave()


@asynccontextmanager
async def open_gateway(testbed: LiveCluster, node: Node) -> AsyncIterator[HttpSide]:
    async with trio.open_nursery() as nursery:
        background = await BackgroundNode.start(nursery, testbed.config(Role.CLIENT, peers=(str(node.address),)))
        await background.node.leader_link(None, 60)
        yield await start_http(background.node)
        await background.leave()


@in_trio
async def test_hub_model_is_served_through_a_machine_without_it(testbed: LiveCluster, hub: Hub) -> None:
    async with open_remote_server(testbed, "smollm2-360m") as node:
        hub.sent.clear()
        async with open_gateway(testbed, node) as server, client_of(server) as client:
            assert [model.id async for model in client.models.list()] == [HUB_NAME]
            for name in (HUB_NAME, "smollm2-360m"):
                answer = await client.chat.completions.create(model=name, messages=HELLO, temperature=0)
                assert (answer.choices[0].message.content, answer.model) == ("".join(RESPONSE), HUB_NAME)
            with pytest.raises(openai.NotFoundError, match=f"Available models: '{HUB_NAME}'"):
                await client.chat.completions.create(model=f"{HUB_NAME}:q4", messages=HELLO)
    assert hub.sent["tokenizer.json"] and not hub.sent["model.safetensors"]


@in_trio
async def test_chat_and_python_get_responses(
    testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def use(cluster: dsdp.Cluster) -> None:
        with cluster:
            answer = cluster.stream("hello")
            assert (answer.read(), answer.model) == ("".join(RESPONSE), HUB_NAME)
            args = SimpleNamespace(
                system=None, max_tokens=9, temperature=0.0, top_p=1.0, top_k=0, seed=1, stop=[], drafters=0,
                commit="solo", quiet=True,
            )  # fmt: skip
            chat = chat_command.Chat(args, cluster)  # type: ignore[arg-type]
            chat.take("hello")
            assert chat.unanswered == 0 and capsys.readouterr().out == "".join(RESPONSE) + "\n"

    async with open_remote_server(testbed, HUB_NAME) as node:
        name = testbed.identity().name
        for model in (None, "smollm2-360m"):
            cluster = dsdp.connect(str(node.address), home=testbed.home, name=name, mdns=False, model=model)
            await trio.to_thread.run_sync(use, cluster)


@in_trio
async def test_a_folder_of_that_name_is_not_read(
    testbed: LiveCluster, tmp_path: Path, hub: Hub, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_remote_server(testbed, HUB_NAME) as node:
        write_scripted_model(tmp_path / "here" / HUB_NAME, ["Wrong"])
        monkeypatch.chdir(tmp_path / "here")
        async with open_gateway(testbed, node) as server, client_of(server) as client:
            answer = await client.chat.completions.create(model=HUB_NAME, messages=HELLO, temperature=0)
            assert answer.choices[0].message.content == "".join(RESPONSE)
    with pytest.raises(ModelError, match="is not a model name that every machine can resolve"):
        Vocabulary("here", served=bytes(32))


@in_trio
async def test_another_model_of_that_name_is_refused_and_looked_for_again(
    testbed: LiveCluster, hub: Hub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalogue, "AGAIN_SECONDS", 0.0)
    async with open_remote_server(testbed, HUB_NAME) as node:
        write_scripted_model(hub.folder / HUB_NAME, ["Wrong", " altogether"])
        async with open_gateway(testbed, node) as server, client_of(server) as client:
            with pytest.raises(openai.InternalServerError, match=f"local model {HUB_NAME} has a different vocabulary"):
                await client.chat.completions.create(model=HUB_NAME, messages=HELLO)
            shutil.rmtree(constants.HF_HUB_CACHE)
            write_scripted_model(hub.folder / HUB_NAME, RESPONSE)
            answer = await client.chat.completions.create(model=HUB_NAME, messages=HELLO, temperature=0)
            assert answer.choices[0].message.content == "".join(RESPONSE)


@in_trio
async def test_a_folder_that_was_served_here_is_known_by_its_name(testbed: LiveCluster, tmp_path: Path) -> None:
    """This works from any directory. Another machine must specify the folder."""
    folder = write_scripted_model(tmp_path / "models" / "mine", RESPONSE)
    config = testbed.config(Role.LEADER, Role.VERIFIER, target=str(folder))
    async with trio.open_nursery() as nursery:
        background = await BackgroundNode.start(nursery, config)
        (offer,) = background.node.hello.models
        assert offer.name == "mine" and vocabulary_for(None, ["mine"], {"mine": offer.vocabulary_digest}).size
        async with open_gateway(testbed, background.node) as server, client_of(server) as client:
            answer = await client.chat.completions.create(model="mine", messages=HELLO, temperature=0)
            assert answer.choices[0].message.content == "".join(RESPONSE)
        shutil.rmtree(tmp_path / "home")
        assert recall("mine", offer.vocabulary_digest) is None
        with pytest.raises(UsageError, match="whose tokenizer is not on this machine"):
            vocabulary_for(None, ["mine"], {"mine": offer.vocabulary_digest})
        await background.leave()


def test_served_model_name_variants() -> None:
    four, eight = "acme/a-GGUF:a-Q4_K_M.gguf", "acme/a-GGUF:a-Q8_0.gguf"
    served = [HUB_NAME, f"{HUB_NAME}:q4", four, eight, "mine"]
    assert meant("smollm2-360m", served) == HUB_NAME and meant("smollm2-360m:q4", served) == f"{HUB_NAME}:q4"
    assert meant("acme/a-GGUF:q8_0", served) == eight and meant("acme/a-GGUF", [four]) == four
    assert meant("acme/a-GGUF", served) == four  # As for `--model`.
    assert meant("acme/a-GGUF", [eight, "acme/a-GGUF:a-F16.gguf"]) is None
    assert meant("smollm2", served) is meant("acme/b", served) is None
    assert meant("mine", served) == "mine"
    assert vocabulary_for("smollm2-360m", [HUB_NAME]).name == HUB_NAME
