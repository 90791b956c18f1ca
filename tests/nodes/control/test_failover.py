"""A request finishes whenever the remaining machines can serve it. Real nodes on a simulated clock."""

from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import pairwise

import pytest
import trio

from dsdproto.effects import Computed
from dsdproto.registry import ErrorCode, Role
from reference_nodes.cluster.placement import AGREE, GRACE, ModelCapacity
from reference_nodes.http.completion.request import read_completion
from reference_nodes.network import tls
from reference_nodes.network.tls_stream import TlsStream
from reference_nodes.node import open_node
from reference_nodes.recovery.loop import MAX_RECONNECTS
from reference_nodes.sessions import SessionFailed
from reference_nodes.text.models.catalogue import Catalogue
from reference_nodes.text.models.reload import find_leader
from reference_nodes.text.response.session_stream import TextDelta
from reference_nodes.text.response.stream import open_answer
from tests.nodes.control.up_cluster import CLOCK_STEP_S, in_swarm, slow_down
from tests.support.live_nodes import TARGET, reset, target_only

SECOND_MODEL = "tm-1:v=256,s=3"
MAX_STALL_S = 6
REQUEST = read_completion({"prompt": [1, 2, 3], "max_tokens": 40, "ignore_eos": True, "seed": 1})


@pytest.fixture
def asleep(monkeypatch):
    """The ids of the nodes whose messages no longer arrive."""
    nodes = set()
    receive = TlsStream.receive_some

    async def receive_when_awake(stream, *args):
        data = await receive(stream, *args)
        while nodes and tls.peer_node_id(stream) in nodes:
            await trio.sleep(CLOCK_STEP_S)
        return data

    monkeypatch.setattr(TlsStream, "receive_some", receive_when_awake)
    return nodes


@pytest.fixture
def run(tmp_path, monkeypatch):
    return lambda scenario: in_swarm(scenario)(tmp_path, monkeypatch)


@asynccontextmanager
async def open_client(swarm):
    peers = tuple(each.node.address for each in swarm.running)
    async with open_node(swarm.testbed.config(Role.CLIENT, peers=peers)) as node:
        await trio.sleep(1)
        yield node


async def longest_stall(node, model=TARGET, fault=lambda: None):
    """Check a response that has a fault after its second block, and return its longest pause in simulated seconds."""
    times = [trio.current_time()]
    async with open_answer(node, await Catalogue(node).find(model), REQUEST) as answer:
        async for item in answer:
            if isinstance(item, TextDelta):
                times.append(trio.current_time())
                if len(times) == 3:
                    assert not answer.session.over
                    fault()
    assert tuple(answer.done.tokens) == target_only(answer.session.contract, model)
    return max(late - early for early, late in pairwise(times))


@pytest.mark.usual("standby-just before-client", "second model-during-member")
@pytest.mark.parametrize("asker", ["member", "client"])
@pytest.mark.parametrize("when", ["during", "just before", "earlier"])
@pytest.mark.parametrize("replacement", ["standby", "download", "second model"])
def test_request_survives_a_sleeping_machine(run, asleep, monkeypatch, replacement, when, asker):
    monkeypatch.setattr("reference_nodes.control.runner.is_here", lambda _: replacement != "download")
    monkeypatch.setattr("reference_nodes.control.runner.Runner._fetch", lambda *_: trio.sleep(0))
    model = SECOND_MODEL if replacement == "second model" else TARGET

    async def scenario(swarm):
        members = [await swarm.up(sources={model: model} if model != TARGET else {}) for _ in range(2)]
        await trio.sleep(GRACE + AGREE)
        status = members[0].controller.document()["survival"]["text"]
        assert ("responses pause" if replacement == "download" else "Responses survive") in status
        async with open_client(swarm) as client:
            await Catalogue(client).find(model)
            first = client.nearest(Role.LEADER)[0].peer_id
            holder, other = sorted(members, key=lambda each: (model not in each.serves, each.node.node_id != first))
            for member in members:
                slow_down(member.node)

            def sleep():
                asleep.add(holder.node.node_id)

            if when != "during":
                sleep()
                await trio.sleep(5 if when == "earlier" else 0)
            assert await longest_stall(client if asker == "client" else other.node, model, sleep) <= MAX_STALL_S

    run(scenario)


@pytest.mark.slow
def test_response_waits_for_lost_layers_to_load(run, asleep, monkeypatch):
    monkeypatch.setattr("reference_nodes.control.runner.Runner._fetch", lambda *_: trio.sleep(60))

    async def scenario(swarm):
        room = ModelCapacity(head=8, stage=8)
        head = await swarm.up(room=room, layers="0:8")
        stage = await swarm.up((Role.STAGE, Role.VOTER), room=room, layers="8:16")
        await swarm.up(room=room)
        await trio.sleep(AGREE)
        slow_down(head.node)
        await longest_stall(head.node, fault=lambda: asleep.add(stage.node.node_id))

    run(scenario)


@pytest.mark.slow
def test_new_client_gets_a_leader_and_survives_its_shutdown(run, asleep, monkeypatch):
    monkeypatch.setattr("reference_nodes.control.runner.is_here", lambda _: False)
    monkeypatch.setattr("reference_nodes.control.runner.Runner._fetch", lambda *_: trio.sleep(0))

    async def scenario(swarm):
        one, two = await swarm.up(), await swarm.up()
        await trio.sleep(AGREE)
        asleep.add(one.node.node_id)
        async with open_client(swarm) as client:
            assert await find_leader(client, 3) == client.link_to(two.node.node_id)
            asleep.clear()
            await client.wait_for(Role.LEADER, 2)
            link, _ = client.nearest(Role.LEADER)
            peers = (one if link.peer_id == one.node.node_id else two).node.peers
            peers._closing = True
            for member in (one, two):
                slow_down(member.node)
            assert await longest_stall(client, fault=lambda: peers.drop_all("shutting down")) <= MAX_STALL_S

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_paused", [False, True])
def test_deadline_excludes_the_clients_own_pause(run, asleep, is_paused):
    async def scenario(swarm):
        one, two = await swarm.up(), await swarm.up(room=ModelCapacity())
        await trio.sleep(AGREE)
        slow_down(one.node)

        async def outage():
            asleep.add(one.node.node_id)
            await trio.sleep(10)
            trio.lowlevel.current_clock().jump(600 if is_paused else 0)
            await trio.sleep(10 if is_paused else 140)
            asleep.clear()

        response = longest_stall(two.node, fault=lambda: swarm.nursery.start_soon(outage))
        if is_paused:
            await response
        else:
            with pytest.raises(SessionFailed, match="did not come back in 120 s"):
                await response

    run(scenario)


@pytest.mark.usual("60")
@pytest.mark.parametrize("pause_s", [59, 60, 63, 600])
def test_paused_leader_keeps_its_verifier(run, pause_s):
    async def scenario(swarm):
        node = (await swarm.up()).node
        held = []
        node.host._compute = held.append
        async with open_answer(node, await Catalogue(node).find(TARGET), REQUEST) as answer:
            await swarm.until(lambda: held, 1)
            trio.lowlevel.current_clock().jump(pause_s)
            await trio.sleep(3)
            del node.host._compute
            for effect in held:
                node.host._compute(effect)
            assert {type(item) async for item in answer} == {TextDelta}

    run(scenario)


@in_swarm
async def test_request_that_fails_its_verifier_is_retried_once(swarm):
    node = (await swarm.up()).node
    node.host._compute = lambda effect: node.host._actor.put_own(Computed(effect.job, error="out of memory"))
    async with open_answer(node, await Catalogue(node).find(TARGET), REQUEST) as answer:
        with pytest.raises(SessionFailed) as caught:
            async for _ in answer:
                pass
    assert (caught.value.failure.code, answer.stalls) == (ErrorCode.VERIFIER_LOST, 1)


@in_swarm
async def test_advancing_prefill_outlasts_any_number_of_resets(swarm):
    one, two = await swarm.up(), await swarm.up(room=ModelCapacity())
    await trio.sleep(AGREE)
    slow_down(one.node)
    request = replace(REQUEST, prompt=tuple(n % 500 for n in range(16_000)), max_tokens=2)
    async with open_answer(two.node, await Catalogue(two.node).find(TARGET), request) as answer:
        for _ in range(MAX_RECONNECTS + 2):
            before = answer.session.prefilled
            await swarm.until(lambda before=before: answer.session.prefilled > before, 30)
            reset(two.node)
        assert not answer.session.tokens
        del one.node.host._compute
        await answer.all_parts()
    assert tuple(answer.done.tokens) == target_only(answer.session.contract)
