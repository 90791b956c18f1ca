"""A target split across real nodes: pipeline setup, output equal to the unsplit model's, and stage failures."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio

from dsdpmodels.compute import Compute
from dsdproto.registry import Role
from dsdproto.roles import head as heads
from dsdproto.roles.client import Committed
from reference_nodes.cli.status_command import _text
from reference_nodes.client import open_session
from reference_nodes.lifecycle.notices import notices
from reference_nodes.node import Node, NodeConfig
from reference_nodes.status import status_document
from tests.support.live_nodes import TARGET, BackgroundNode, LiveCluster, contract, drafter, in_trio, target_only
from tests.support.waiting import until

HEAD_ROLES = (Role.CLIENT, Role.LEADER, Role.VERIFIER)


def head_config(testbed: LiveCluster, layers: str = "0:5") -> NodeConfig:
    return testbed.config(*HEAD_ROLES, layers=layers)


def stage_config(testbed: LiveCluster, layers: str, *peers: Node) -> NodeConfig:
    addresses = tuple(str(peer.address) for peer in peers)
    return testbed.config(Role.STAGE, target=TARGET, layers=layers, peers=addresses)


async def wait_for_all_layers(node: Node) -> None:
    """Wait until all layers of the node's target are available."""
    await until(lambda: bool(node.hello.models))


async def generate_tokens(
    node: Node, length: int = 40, drafters: int = 0, on_progress: Callable[[int], Awaitable[None]] | None = None
) -> tuple[int, ...]:
    tokens: tuple[int, ...] = ()
    async with open_session(node, contract(length, 0.7), max_drafters=drafters) as session:
        async for item in session:
            if isinstance(item, Committed):
                tokens += item.tokens
                if on_progress is not None:
                    await on_progress(len(tokens))
    return tokens


@in_trio
async def test_pipeline_forms_serves_and_reports_its_layers(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    async with trio.open_nursery() as nursery:
        target = (await BackgroundNode.start(nursery, head_config(testbed))).node
        (notice,) = notices(target)
        assert notice.text == f"no connected machine has layers 5 to 15 of '{TARGET}'."
        assert f"dsdp serve --model {TARGET} --layers auto`" in notice.advice
        assert not target.hello.models
        await BackgroundNode.start(nursery, stage_config(testbed, "11:", target))
        last = (await BackgroundNode.start(nursery, stage_config(testbed, "4:11", target))).node
        helper = testbed.config(Role.DRAFTER, draft=drafter(1), peers=(str(target.address),))
        await BackgroundNode.start(nursery, helper)
        await wait_for_all_layers(target)
        await target.wait_for(Role.DRAFTER)
        expected = target_only(contract(40, 0.7))
        assert await generate_tokens(target) == expected
        assert await generate_tokens(target, drafters=1) == expected
        document = json.loads(json.dumps(status_document(target)))
        group = document["group"]
        assert (group["here"], group["layers"], group["whole"], group["missing"]) == ([0, 5], 16, True, "")
        assert [other["layers"] for other in group["others"]] == [[5, 11], [11, 16]]
        text = _text({"asked_at": "here", **document})
        assert "layers 0-4" in text and "layers 5-10" in text and not notices(target)
        theirs = json.loads(json.dumps(status_document(last)))["stage"]
        assert theirs["layers"] == [4, 11] and theirs["head"] == document["node"] and theirs["rows"] > 40
        nursery.cancel_scope.cancel()


@in_trio
async def test_short_context_is_reported(tmp_path: Path) -> None:
    """The machine with the least memory limits the context, and the notice explains how to raise it."""
    testbed, little = LiveCluster.create(tmp_path), Compute(cache_tokens=600)
    async with trio.open_nursery() as nursery:
        target = (await BackgroundNode.start(nursery, head_config(testbed))).node
        await BackgroundNode.start(nursery, dataclasses.replace(stage_config(testbed, "5:", target), compute=little))
        await wait_for_all_layers(target)
        (notice,) = notices(target)
        assert "is limited to 344 tokens" in notice.text
        assert f"`dsdp up --model {TARGET} --max-context 16384`" in notice.advice
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("spare", [True, False], ids=["with a spare", "without"])
@in_trio
async def test_stage_leaves_mid_response(tmp_path: Path, spare: bool) -> None:
    """Another stage with those layers takes over immediately, or as soon as it joins."""
    testbed = LiveCluster.create(tmp_path)
    async with trio.open_nursery() as nursery:
        target = (await BackgroundNode.start(nursery, head_config(testbed))).node
        first = await BackgroundNode.start(nursery, stage_config(testbed, "5:16", target))
        await wait_for_all_layers(target)
        if spare:
            await BackgroundNode.start(nursery, stage_config(testbed, "3:16", target))
            await target.wait_for(Role.STAGE, 2)
        left = []

        async def on_progress(count: int) -> None:
            if count >= 15 and not left:
                left.append(count)
                await first.leave()
                if not spare:
                    nursery.start_soon(BackgroundNode.start, nursery, stage_config(testbed, "5:16", target))

        assert await generate_tokens(target, on_progress=on_progress) == target_only(contract(40, 0.7)) and left
        assert status_document(target)["group"]["lost"] == 1
        nursery.cancel_scope.cancel()


@in_trio
async def test_concurrent_sessions(tmp_path: Path) -> None:
    """The head and a stage work on different sessions concurrently, while one stage leaves."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(heads, "abreast", lambda sessions, rows, machines, away: len(machines))
        testbed, answers = LiveCluster.create(tmp_path), dict[int, tuple[int, ...]]()
        async with trio.open_nursery() as nursery:
            target = (await BackgroundNode.start(nursery, head_config(testbed))).node
            first = await BackgroundNode.start(nursery, stage_config(testbed, "5:11", target))
            await BackgroundNode.start(nursery, stage_config(testbed, "11:16", target))
            await wait_for_all_layers(target)
            await BackgroundNode.start(nursery, stage_config(testbed, "4:12", target))
            await target.wait_for(Role.STAGE, 3)

            async def ask(length: int) -> None:
                answers[length] = await generate_tokens(target, length)

            async with trio.open_nursery() as asking:
                for length in range(40, 70, 5):
                    asking.start_soon(ask, length)
                while not answers:
                    await trio.sleep(0)
                await first.leave()
            verifier = target.host.machine.roles[Role.VERIFIER]
            assert verifier.counters.beside > 40
            assert answers == {length: target_only(contract(length, 0.7)) for length in answers} and len(answers) == 6
            nursery.cancel_scope.cancel()


@in_trio
async def test_unsplit_verifier_takes_over_from_the_head(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    async with trio.open_nursery() as nursery:
        leader = (await BackgroundNode.start(nursery, testbed.config(Role.CLIENT, Role.LEADER))).node
        at_leader = (str(leader.address),)
        config = dataclasses.replace(testbed.config(Role.VERIFIER, layers="0:8"), peers=at_leader)
        target = await BackgroundNode.start(nursery, config)
        await BackgroundNode.start(nursery, stage_config(testbed, "8:16", target.node))
        await until(lambda: any(link.peer.models for link in leader.links_to(Role.VERIFIER)))
        left = []

        async def on_progress(count: int) -> None:
            if count >= 15 and not left:
                left.append(count)
                await BackgroundNode.start(nursery, dataclasses.replace(testbed.config(Role.VERIFIER), peers=at_leader))
                await leader.wait_for(Role.VERIFIER, 2)
                await target.leave()

        assert await generate_tokens(leader, on_progress=on_progress) == target_only(contract(40, 0.7)) and left
        nursery.cancel_scope.cancel()
