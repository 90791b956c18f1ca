"""End-to-end sessions over real sockets and TLS: output equals target-only decoding, whatever the drafters do."""

from __future__ import annotations

import importlib.metadata
import json
import socket
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from dsdproto.registry import ErrorCode, Finish, Role
from dsdproto.roles.client import Committed
from dsdproto.roles.leader import LeaderConfig
from dsdproto.wire.messages import Open, Propose
from reference_nodes.client import NoLeader, Session, SessionFailed, open_session
from reference_nodes.door.verbs import Door
from reference_nodes.node import ConfigError, Node, NodeConfig, open_node
from reference_nodes.runtime.host import HostFailed
from tests.support.live_nodes import (
    PROMPT,
    BackgroundNode,
    LiveCluster,
    ScriptedPeer,
    VerdictGate,
    contract,
    drafter,
    in_trio,
    target_only,
)

SERVER_ROLES = (Role.LEADER, Role.VERIFIER)


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> LiveCluster:
    return LiveCluster.create(Path(tmp_path_factory.mktemp("testbed")))


async def open_client(stack: AsyncExitStack, testbed: LiveCluster, leader: Node) -> Node:
    return await stack.enter_async_context(
        open_node(testbed.config(Role.CLIENT, host=None, peers=(str(leader.address),)))
    )


async def add_drafters(stack: AsyncExitStack, testbed: LiveCluster, leader: Node, *models: str) -> None:
    before = len(leader.links_to(Role.DRAFTER))
    for model in models:
        await stack.enter_async_context(
            open_node(testbed.config(Role.DRAFTER, draft=model, host=None, peers=(str(leader.address),)))
        )
    await leader.wait_for(Role.DRAFTER, before + len(models))


async def read_until(session: Session, position: int) -> None:
    """Read the stream up to ``position`` tokens, prompt included."""
    while len(PROMPT) + len(session.tokens) < position:
        await anext(session)


@pytest.mark.parametrize("temperature", [0.0, 0.8])
@pytest.mark.parametrize("drafters", [0, 1, 3])
@in_trio
async def test_the_stream_equals_the_target_alone(
    testbed: LiveCluster, drafters: int, temperature: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy machine, the test model is slow enough that the leader would measure its drafters and pause them.
    monkeypatch.setattr("dsdproto._scheduler.tuning.MIN_PASS_S", float("inf"))
    request = contract(60, temperature)
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(testbed.config(*SERVER_ROLES)))
        VerdictGate(leader)
        await add_drafters(stack, testbed, leader, *(drafter(number + 1, 0.8) for number in range(drafters)))
        client = await open_client(stack, testbed, leader)
        async with open_session(client, request) as session:
            origins = b"".join([item.origins or b"" async for item in session if isinstance(item, Committed)])
        assert session.tokens == target_only(request)
        assert session.result is not None and session.result.finish is Finish.LENGTH
        stats = session.result.stats
        assert stats is not None and len(origins) == 60
        if drafters:
            assert 20 <= stats.accepted < 60 and stats.rounds < 40
            assert sum(origin != 0 for origin in origins) == stats.accepted
            assert {origin for origin in origins if origin} <= set(session.drafters)
        else:
            assert (stats.drafted, stats.rounds, set(origins)) == (0, 60, {0})


@in_trio
async def test_trees_are_proposed_and_used(testbed: LiveCluster) -> None:
    request = contract(60, 0.8)
    async with AsyncExitStack() as stack:
        config = testbed.config(*SERVER_ROLES, leader=LeaderConfig(width=3, credit=64))
        leader = await stack.enter_async_context(open_node(config))
        gate = VerdictGate(leader)
        await add_drafters(stack, testbed, leader, drafter(1, 0.6), drafter(2, 0.6))
        client = await open_client(stack, testbed, leader)
        async with open_session(client, request) as session:
            await session.finish()
        assert session.tokens == target_only(request)
        proposals = [event.message for event in gate.seen if isinstance(event.message, Propose)]
        assert any(proposal.parents is not None for proposal in proposals)


@in_trio
async def test_a_session_on_the_leader_itself_needs_no_network(testbed: LiveCluster) -> None:
    request = contract(30)
    async with (
        open_node(testbed.config(Role.CLIENT, *SERVER_ROLES, host=None)) as node,
        open_session(node, request) as session,
    ):
        await session.finish()
    assert session.tokens == target_only(request)


@in_trio
async def test_drafters_join_and_leave_in_the_middle(testbed: LiveCluster) -> None:
    request = contract(120)
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(testbed.config(*SERVER_ROLES)))
        gate = VerdictGate(leader)
        client = await open_client(stack, testbed, leader)
        gate.stop(25)
        session = await stack.enter_async_context(open_session(client, request))
        await gate.stopped()
        async with AsyncExitStack() as visit:
            await add_drafters(visit, testbed, leader, drafter(1, 0.9))
            gate.resume(75)
            await gate.stopped()
            accepted = next(iter(gate.leader.sessions.values())).accepted
            assert accepted > 10
        await gate.until(lambda: not leader.links_to(Role.DRAFTER))
        gate.resume()
        result = await session.finish()
        assert session.tokens == target_only(request)
        assert result.stats is not None and result.stats.accepted >= accepted


@in_trio
async def test_another_verifier_takes_over(testbed: LiveCluster) -> None:
    request = contract(80, 0.8)
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(testbed.config(Role.LEADER)))
        peers = (str(leader.address),)
        nursery = await stack.enter_async_context(trio.open_nursery())
        first = await BackgroundNode.start(nursery, testbed.config(Role.VERIFIER, host=None, peers=peers))
        gate = VerdictGate(first.node, leader)
        await leader.wait_for(Role.VERIFIER)
        await add_drafters(stack, testbed, leader, drafter(1))
        client = await open_client(stack, testbed, leader)
        gate.stop(40)
        session = await stack.enter_async_context(open_session(client, request))
        await gate.stopped()
        await stack.enter_async_context(open_node(testbed.config(Role.VERIFIER, host=None, peers=peers)))
        await leader.wait_for(Role.VERIFIER, 2)
        await first.leave()
        await session.finish()
        assert session.tokens == target_only(request)


@in_trio
async def test_session_fails_when_no_verifier_remains(testbed: LiveCluster) -> None:
    async with AsyncExitStack() as stack:
        config = testbed.config(Role.LEADER, leader=LeaderConfig(verifier_patience=0.01))
        leader = await stack.enter_async_context(open_node(config))
        nursery = await stack.enter_async_context(trio.open_nursery())
        peers = (str(leader.address),)
        first = await BackgroundNode.start(nursery, testbed.config(Role.VERIFIER, host=None, peers=peers))
        gate = VerdictGate(first.node, leader)
        await leader.wait_for(Role.VERIFIER)
        client = await open_client(stack, testbed, leader)
        gate.stop(20)
        session = await stack.enter_async_context(open_session(client, contract(80)))
        await gate.stopped()
        await first.leave()
        with pytest.raises(SessionFailed) as caught:
            await session.finish()
        assert caught.value.failure.code == ErrorCode.VERIFIER_LOST
        assert "stopped at position" in str(caught.value)
        assert session.tokens == target_only(contract(80))[: len(session.tokens)]


@in_trio
async def test_a_wrong_vocabulary_is_refused_precisely(testbed: LiveCluster) -> None:
    request = replace(contract(), vocabulary_digest=b"\x17" * 32)
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(testbed.config(*SERVER_ROLES)))
        client = await open_client(stack, testbed, leader)
        async with open_session(client, request) as session:
            with pytest.raises(SessionFailed) as caught:
                await session.finish()
        assert caught.value.failure.code == ErrorCode.VOCABULARY_MISMATCH
        assert caught.value.failure.clause == "S-3"
        assert "17171717" in str(caught.value) and contract().vocabulary_digest.hex()[:16] in str(caught.value)
        # The link serves the next session.
        async with open_session(client, contract()) as session:
            await session.finish()
        assert session.tokens == target_only(contract())


@in_trio
async def test_a_drafter_with_another_vocabulary_is_not_used(testbed: LiveCluster) -> None:
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(testbed.config(*SERVER_ROLES)))
        gate = VerdictGate(leader)
        await add_drafters(stack, testbed, leader, "tm-1:v=256,s=7,a=60000,d=1")
        client = await open_client(stack, testbed, leader)
        async with open_session(client, contract()) as session:
            result = await session.finish()
        assert session.tokens == target_only(contract())
        assert result.stats is not None and result.stats.drafted == 0
        assert not any(isinstance(event.message, Propose) for event in gate.seen)


@in_trio
async def test_four_sessions_share_verifier_and_drafters(testbed: LiveCluster) -> None:
    request = [contract(50, 0.8 * (number % 2), seed=number, prompt=(number + 1, 2, 3)) for number in range(4)]
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(testbed.config(*SERVER_ROLES)))
        VerdictGate(leader)
        await add_drafters(stack, testbed, leader, drafter(1), drafter(2))
        client = await open_client(stack, testbed, leader)
        sessions = [await stack.enter_async_context(open_session(client, one)) for one in request]
        async with trio.open_nursery() as nursery:
            for session in sessions:
                nursery.start_soon(session.finish)
        assert [session.tokens for session in sessions] == [target_only(one) for one in request]
        assert all(session.result and session.result.stats and session.result.stats.accepted for session in sessions)


@in_trio
async def test_leaving_a_session_early_frees_it_everywhere(testbed: LiveCluster) -> None:
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(testbed.config(*SERVER_ROLES)))
        gate = VerdictGate(leader)
        await add_drafters(stack, testbed, leader, drafter(1))
        client = await open_client(stack, testbed, leader)
        async with open_session(client, contract(100_000)) as session:
            await read_until(session, 20)
        await gate.until(lambda: not gate.leader.sessions)


@in_trio
async def test_a_contract_that_cannot_be_sent_is_the_callers_error(testbed: LiveCluster) -> None:
    async with open_node(testbed.config(Role.CLIENT, *SERVER_ROLES, host=None)) as node:
        with pytest.raises(Exception, match="max_tokens"):
            async with open_session(node, replace(contract(), max_tokens=0)):
                raise AssertionError("not reached")
        async with open_session(node, contract()) as session:
            await session.finish()


@in_trio
async def test_no_leader_error_lists_tried_peers(testbed: LiveCluster) -> None:
    async with open_node(testbed.config(Role.CLIENT, host=None, peers=("127.0.0.1:1",))) as node:
        with pytest.raises(NoLeader, match=r"127\.0\.0\.1:1.*refused"):
            async with open_session(node, contract(), wait=0.5):
                raise AssertionError("not reached")


# ---------------------------------------------------------------- links


@in_trio
async def test_two_nodes_that_dial_each_other_keep_one_link(testbed: LiveCluster) -> None:
    """Both dial at once, whoever has the lower id; the session runs over the link that stays."""
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(testbed.config(*SERVER_ROLES)))
        VerdictGate(leader)
        for number in range(4):
            drafts = await stack.enter_async_context(
                open_node(testbed.config(Role.DRAFTER, draft=drafter(number), peers=(str(leader.address),)))
            )
            assert drafts.port is not None
            leader.peers.dial_static("127.0.0.1", drafts.port)
        await leader.wait_for(Role.DRAFTER, 4)
        client = await open_client(stack, testbed, leader)
        async with open_session(client, contract(60)) as session:
            await session.finish()
        assert session.tokens == target_only(contract(60))
        peers = [link.peer_id for link in leader.peers.links.values()]
        assert len(peers) == len(set(peers)) == 5


@in_trio
async def test_a_node_that_dials_itself_gives_up(testbed: LiveCluster) -> None:
    async with open_node(testbed.config(*SERVER_ROLES)) as node:
        assert node.port is not None
        node.peers.dial_static("127.0.0.1", node.port)
        while node.peers.dialing():
            await trio.lowlevel.checkpoint()
        assert not node.peers.links


@in_trio
async def test_other_cluster_is_rejected_with_a_reason(testbed: LiveCluster, tmp_path: Path) -> None:
    foreign = LiveCluster.create(tmp_path)
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(testbed.config(*SERVER_ROLES)))
        stranger = await stack.enter_async_context(
            open_node(foreign.config(Role.CLIENT, host=None, peers=(str(leader.address),)))
        )
        with pytest.raises(NoLeader, match="cluster"):
            async with open_session(stranger, contract(), wait=1.0):
                raise AssertionError("not reached")
        assert not leader.peers.links


@in_trio
async def test_stalled_client_alone_is_dropped(testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reference_nodes.network.link.STALL_TIMEOUT_S", 0.0)
    request = contract(30_000)
    # The stalled client sends no heartbeats. On a busy machine, they would time out before the buffer fills.
    config = testbed.config(*SERVER_ROLES, max_outbound=10_000, heartbeat_ms=60_000)
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(config))
        gate = VerdictGate(leader, wait_for_drafts=False)
        lazy = await ScriptedPeer.connect(testbed.identity(), leader, Role.CLIENT)
        (link,) = leader.peers.links.values()
        shrink(link._stream, socket.SO_SNDBUF)
        shrink(lazy.stream, socket.SO_RCVBUF)
        await lazy.send(1, Open(session=b"lazy".ljust(16), contract=request, max_drafters=0, origins=1))
        client = await open_client(stack, testbed, leader)
        async with open_session(client, contract(40)) as session:
            await session.finish()
        assert session.tokens == target_only(contract(40))
        await gate.until(lambda: not gate.leader.sessions)
        assert "has stopped reading" in link.reason
        async with open_session(client, contract(40)) as session:
            await session.finish()
        assert session.tokens == target_only(contract(40))
        await trio.aclose_forcefully(lazy.stream)


def shrink(stream: Any, buffer: int) -> None:
    """Shrink the socket buffer, so that a peer that does not read soon causes backpressure."""
    stream.transport_stream.stream.setsockopt(socket.SOL_SOCKET, buffer, 2048)


# ---------------------------------------------------------------- status


@in_trio
async def test_status_adds_up(testbed: LiveCluster) -> None:
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(open_node(testbed.config(*SERVER_ROLES, name="head")))
        gate = VerdictGate(leader)
        await add_drafters(stack, testbed, leader, drafter(1))
        client = await open_client(stack, testbed, leader)
        gate.stop(30)
        session = await stack.enter_async_context(open_session(client, contract(60)))
        await gate.stopped()
        (link,) = client.links_to(Role.LEADER)
        document = json.loads(await link.ask_status())
        (running,) = document["leader"]["sessions"]
        assert (document["name"], document["roles"]) == ("head", ["leader", "verifier"])
        assert running["session"] == session.id.hex() and running["position"] >= 30
        assert running["drafted"] >= running["accepted"] > 0 and len(running["drafters"]) == 1
        assert document["verifier"]["sessions"] == 1 and document["verifier"]["forwards"] >= running["rounds"]
        assert {tuple(entry["roles"]) for entry in document["links"]} == {("client",), ("drafter",)}
        for entry in document["links"]:
            frames, wire = entry["frame_bytes"], entry["wire_bytes"]
            assert 0 < frames["sent"] < wire["sent"] and 0 < frames["received"] < wire["received"]
            assert entry["messages"]["received"]["HELLO"] == 1
            # Accepted links see the TLS handshake as well.
            assert 1000 < entry["tls_handshake_bytes"]["received"] < wire["received"]
        gate.resume()
        await session.finish()
        assert session.tokens == target_only(contract(60))


# ---------------------------------------------------------------- discovery


@in_trio
async def test_nodes_find_each_other_by_mdns(testbed: LiveCluster) -> None:
    request = contract(40)
    async with AsyncExitStack() as stack:
        nodes = []
        for roles, more in (
            ((Role.LEADER,), {}),
            ((Role.VERIFIER,), {}),
            ((Role.DRAFTER,), {"draft": drafter(1)}),
            ((Role.CLIENT,), {"host": None}),
        ):
            config = testbed.config(*roles, interfaces=("127.0.0.1",), **more)
            nodes.append(await stack.enter_async_context(open_node(config)))
        leader, verifier, _, client = nodes
        VerdictGate(verifier, leader)
        await leader.wait_for(Role.DRAFTER)
        await leader.wait_for(Role.VERIFIER)
        await client.wait_for(Role.LEADER)
        async with open_session(client, request) as session:
            result = await session.finish()
        assert session.tokens == target_only(request)
        assert result.stats is not None and result.stats.accepted > 0


# ---------------------------------------------------------------- error propagation


@in_trio
async def test_a_bug_in_a_role_ends_the_node_with_one_exception(
    testbed: LiveCluster, caplog: pytest.LogCaptureFixture
) -> None:
    config = testbed.config(Role.CLIENT, *SERVER_ROLES, host=None)
    with pytest.raises(HostFailed, match="KeyError") as caught:
        async with open_node(config) as node:

            def bug(event: object, now: float) -> list[object]:
                raise KeyError("oops")

            node.host.machine.roles[Role.LEADER] = SimpleNamespace(handle=bug)  # type: ignore[assignment]
            async with open_session(node, contract()) as session:
                await session.finish()
    assert isinstance(caught.value.__cause__, KeyError)
    assert "oops" in caplog.text


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ({"roles": ()}, "at least one role"),
        ({"roles": (Role.VERIFIER,)}, "needs a model"),
        ({"roles": (Role.DRAFTER,)}, "draft model"),
        ({"roles": (Role.CLIENT,), "identity": None}, "identity"),
        ({"roles": (Role.CLIENT,), "peers": ("nowhere",)}, "HOST:PORT"),
    ],
)
@in_trio
async def test_invalid_node_config_gets_a_precise_error(
    testbed: LiveCluster, values: dict[str, Any], text: str
) -> None:
    with pytest.raises(ConfigError, match=text):
        async with open_node(NodeConfig(**{"identity": testbed.identity(), "host": None, **values})):
            raise AssertionError("not reached")


@in_trio
async def test_a_node_starts_from_a_tree_that_was_never_installed(
    testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def version(name: str) -> str:
        raise importlib.metadata.PackageNotFoundError(name)

    monkeypatch.setattr(importlib.metadata, "version", version)
    async with open_node(testbed.config(Role.CLIENT, host=None)) as node, trio.open_nursery() as nursery:
        assert node.hello.agent == "dsdp-reference/unknown"
        assert Door(nursery, tmp_path).describe()["version"] == "unknown"
