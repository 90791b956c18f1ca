"""The `quorum` commit profile on real in-process nodes: failover, durable votes and actionable errors."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path

import pytest
import trio

from dsdproto.effects import Effect, Event, Received
from dsdproto.registry import CommitProfile, ErrorCode, Finish, Role
from dsdproto.roles.client import Committed, Interrupted, Resumed, Started
from dsdproto.roles.leader import LeaderConfig
from dsdproto.roles.voter import Voter, VoterConfig
from dsdproto.wire.messages import Open
from reference_nodes.cli.main import main
from reference_nodes.client import NoLeader, SessionFailed, open_session
from reference_nodes.node import ConfigError, Node, NodeConfig, open_node
from reference_nodes.recovery.session import RetryLoop
from reference_nodes.status import status_document
from reference_nodes.votes import FILE
from reference_nodes.votes.journal_file import JournalBusy
from tests.nodes.quorum_cluster import open_quorum_cluster
from tests.support.live_nodes import LiveCluster, VerdictGate, contract, in_trio, target_only


def quorum_contract(max_tokens: int = 60, temperature: float = 0.0):
    request = contract(max_tokens, temperature)
    return dataclasses.replace(request, commit_profile=int(CommitProfile.QUORUM))


def voter_of(node: Node) -> Voter:
    voter = node.host.machine.roles[Role.VOTER]
    assert isinstance(voter, Voter)
    return voter


@in_trio
async def test_quorum_stream_is_stored_by_a_majority_and_matches_solo(tmp_path: Path) -> None:
    async with open_quorum_cluster(tmp_path) as cluster:
        request = quorum_contract(temperature=0.8)
        async with open_session(cluster.client, request, leader=cluster.nodes[0].node_id) as session:
            result = await session.finish()
            assert session.group[0] == cluster.nodes[0].node_id and set(session.group) == {
                n.node_id for n in cluster.nodes
            }
        assert session.tokens == target_only(request) and result.finish is Finish.LENGTH and result.stats is not None
        # Each voter's log of this session.
        ledgers = [voter_of(node).seats[session.id].ledger for node in cluster.nodes]
        assert sum(ledger.committed == len(request.prompt) + 60 for ledger in ledgers) >= 2
        assert all(node.votes is not None and node.votes.syncs for node in cluster.nodes)


@in_trio
async def test_stream_survives_leader_departure(tmp_path: Path) -> None:
    async with open_quorum_cluster(tmp_path) as cluster:
        request = quorum_contract(120, 0.8)
        gate = VerdictGate(cluster.nodes[0], wait_for_drafts=False)
        gate.stop(len(request.prompt) + 30)
        items = []
        async with open_session(cluster.client, request, leader=cluster.nodes[0].node_id) as session:
            async for item in session:
                items.append(item)
                if isinstance(item, Started):
                    await gate.stopped()
                    await cluster.members[0].leave()
                    gate.resume()
        assert session.tokens == target_only(request)
        kinds = [type(item) for item in items]
        assert kinds.count(Started) == 1 and kinds.index(Interrupted) < kinds.index(Resumed)
        positions = [item.position for item in items if isinstance(item, Committed)]
        assert positions == sorted(set(positions))
        resumed = next(item for item in items if isinstance(item, Resumed))
        assert resumed.model == "tm-1:v=512,s=7"


def drop_open_messages(node: Node) -> trio.Event:
    """Withhold every further OPEN from the node's leader. The returned event is set when one arrives."""
    received, handle = trio.Event(), node.host._handle

    def drop_open(event: Event, now: float) -> list[Effect]:
        if isinstance(event, Received) and isinstance(event.message, Open):
            received.set()
            return []
        return handle(event, now)

    node.host._handle = drop_open  # type: ignore[method-assign]
    return received


@in_trio
async def test_leader_lost_before_responding_is_replaced(tmp_path: Path) -> None:
    async with open_quorum_cluster(tmp_path) as cluster:
        request, received = quorum_contract(), drop_open_messages(cluster.nodes[0])
        async with open_session(cluster.client, request, leader=cluster.nodes[0].node_id) as session:
            first = session.id
            await received.wait()
            await cluster.members[0].leave()
            result = await session.finish()
            assert result.finish is Finish.LENGTH and session.tokens == target_only(request)
            assert session.id != first and session.group[0] in {node.node_id for node in cluster.nodes[1:]}
            assert list(cluster.client.book.sessions) == [session.id]
        assert not cluster.client.book.sessions


@pytest.mark.parametrize("where", ["local", "remote"])
@in_trio
async def test_retry_skips_a_leader_that_does_not_vote(tmp_path, monkeypatch, where):
    """Such a leader must refuse the request (Q-3), so it has no reason to receive the prompt."""
    async with open_quorum_cluster(tmp_path) as cluster:
        peers = tuple(str(node.address) for node in cluster.nodes)
        async with (
            open_node(cluster.testbed.config(Role.CLIENT, Role.LEADER, Role.VERIFIER, peers=peers)) as non_voter,
            open_node(cluster.testbed.config(Role.CLIENT, peers=(*peers, str(non_voter.address)))) as remote,
        ):
            await non_voter.wait_for(Role.VOTER, 3)
            await remote.wait_for(Role.LEADER, 4)

            def non_voter_first(*roles):
                return sorted(remote.links_to(*roles), key=lambda link: link.peer_id != non_voter.node_id)

            monkeypatch.setattr(remote, "nearest", non_voter_first)
            leaders, send_open = [], RetryLoop.open

            async def record_leader(retries, link):
                await send_open(retries, link)
                leaders.append(retries.session.leader)

            monkeypatch.setattr(RetryLoop, "open", record_leader)
            client = non_voter if where == "local" else remote
            request, received = quorum_contract(), drop_open_messages(cluster.nodes[0])
            async with open_session(client, request, leader=cluster.nodes[0].node_id) as session:
                await received.wait()
                await cluster.members[0].leave()
                await session.finish()
            assert session.tokens == target_only(request)
            assert len(leaders) > 1 and set(leaders) <= {node.node_id for node in cluster.nodes}


@in_trio
async def test_last_leader_failure_reaches_the_caller(tmp_path: Path) -> None:
    async with open_quorum_cluster(tmp_path) as cluster:
        received = drop_open_messages(cluster.nodes[0])
        async with open_session(
            cluster.client, quorum_contract(), leader=cluster.nodes[0].node_id, patience=0.2
        ) as session:
            await received.wait()
            for member in (*cluster.members[1:], cluster.members[0]):
                await member.leave()
            with pytest.raises(SessionFailed, match="the link to the leader was lost") as caught:
                await session.finish()
        assert caught.value.failure.clause == "E-4" and not cluster.client.book.sessions


@in_trio
async def test_restarted_voter_restores_its_ledger(tmp_path: Path) -> None:
    async with open_quorum_cluster(tmp_path) as cluster:
        request = quorum_contract(80)
        async with open_session(cluster.client, request, leader=cluster.nodes[0].node_id) as session:
            await session.finish()
        before = voter_of(cluster.nodes[1]).seats[session.id].ledger
        await cluster.members[1].leave()
        async with open_node(cluster.configs[1]) as again:
            after = voter_of(again).seats[session.id].ledger
            assert (after.promised, after.view, after.height) == (before.promised, before.view, before.height)
            assert after.chain.digest == before.chain.digest


@in_trio
async def test_client_reports_a_missing_majority(tmp_path: Path) -> None:
    async with open_quorum_cluster(tmp_path) as cluster:
        request = quorum_contract(120)
        gate = VerdictGate(cluster.nodes[0], wait_for_drafts=False)
        gate.stop(len(request.prompt) + 20)
        with pytest.raises(SessionFailed) as caught:
            async with open_session(cluster.client, request, leader=cluster.nodes[0].node_id, patience=0.6) as session:
                async for item in session:
                    if isinstance(item, Started):
                        await gate.stopped()
                        for member in cluster.members[:2]:
                            await member.leave()
                        gate.resume()
        text = str(caught.value)
        assert "1 of its 3 voters can be reached" in text and "majority" in text
        assert caught.value.failure.clause == "Q-53"
        assert session.tokens == target_only(request)[: len(session.tokens)]


@in_trio
async def test_session_is_refused_with_too_few_voters(tmp_path: Path) -> None:
    async with open_quorum_cluster(tmp_path, voters=2) as cluster:
        with pytest.raises(SessionFailed, match="2 voters") as caught:
            async with open_session(cluster.client, quorum_contract()) as session:
                await session.finish()
        assert caught.value.failure.code == ErrorCode.QUORUM_UNAVAILABLE


@in_trio
async def test_offline_voter_joins_a_running_session(tmp_path: Path) -> None:
    async with open_quorum_cluster(tmp_path) as cluster:
        request, away = quorum_contract(120), cluster.nodes[2].node_id
        await cluster.members[2].leave()
        while cluster.nodes[0].link_to(away) is not None:
            await cluster.nodes[0].peers.wait_for_change()
        gate = VerdictGate(cluster.nodes[0], wait_for_drafts=False)
        gate.stop(len(request.prompt) + 30)
        async with open_session(cluster.client, request, leader=cluster.nodes[0].node_id) as session:
            await gate.stopped()
            assert session.group == (cluster.nodes[0].node_id, cluster.nodes[1].node_id, away)
            async with open_node(cluster.configs[2]) as again:
                while cluster.nodes[0].link_to(away) is None:
                    await cluster.nodes[0].peers.wait_for_change()
                gate.resume()
                await session.finish()
                assert session.tokens == target_only(request)
                while not (state := voter_of(again).seats.get(session.id)) or not state.ledger.finished:
                    await again.host.call(lambda machine, now: [])
                assert state.ledger.chain.tokens_from(len(request.prompt)) == session.tokens


@in_trio
async def test_one_voter_is_a_group_too(tmp_path: Path) -> None:
    async with open_quorum_cluster(tmp_path, voters=1, leader=LeaderConfig(group_size=1)) as cluster:
        async with open_session(cluster.client, quorum_contract()) as session:
            await session.finish()
        assert session.tokens == target_only(quorum_contract())


@in_trio
async def test_status_reports_votes(tmp_path: Path) -> None:
    async with open_quorum_cluster(tmp_path) as cluster:
        request = quorum_contract(100)
        gate = VerdictGate(cluster.nodes[0], wait_for_drafts=False)
        gate.stop(len(request.prompt) + 40)
        async with open_session(cluster.client, request, leader=cluster.nodes[0].node_id) as session:
            await gate.stopped()
            document = status_document(cluster.nodes[0])
            (leading,) = document["leader"]["sessions"]
            assert leading["quorum"]["view"] == 0 and len(leading["quorum"]["members"]) == 3
            (voting,) = document["voter"]["sessions"]
            assert (voting["session"], voting["view"], voting["state"]) == (session.id.hex(), 0, "following")
            assert voting["lag"] == voting["end"] - voting["committed"] >= 0
            assert document["voter"]["journal"]["bytes"] > 0
            json.dumps(document)
            gate.resume()
            await session.finish()
        document = status_document(cluster.nodes[0])
        assert document["leader"]["sessions"] == []
        assert document["voter"]["sessions"][0]["state"] == "finished"


# ---------------------------------------------------------------- configuration


@in_trio
async def test_a_leader_without_votes_is_not_asked_for_quorum(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as leader:
        client = testbed.config(Role.CLIENT, host=None, peers=(str(leader.address),))
        async with open_node(client) as node:
            await node.wait_for(Role.LEADER)
            with pytest.raises(NoLeader, match="voter role"):
                async with open_session(node, quorum_contract(), wait=0.1):
                    pass


@in_trio
async def test_two_nodes_cannot_share_an_identity_s_votes(tmp_path: Path) -> None:
    config = LiveCluster.create(tmp_path).config(Role.VOTER)
    async with open_node(config) as node:
        assert config.identity is not None and (config.identity.directory / FILE).exists()
        assert node.hello.limits.heartbeat_ms == 1000
        with pytest.raises(JournalBusy):
            async with open_node(config):
                pass
    async with open_node(config):
        pass


@in_trio
async def test_a_voter_needs_a_place_for_its_votes(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="directory for its votes"):
        async with open_node(NodeConfig(roles=(Role.VOTER,), plain_loopback=True)):
            pass
    config = NodeConfig(roles=(Role.VOTER,), plain_loopback=True, store=tmp_path, voter=VoterConfig(retention=5.0))
    async with open_node(config) as node:
        assert (tmp_path / FILE).exists() and voter_of(node).config.retention == 5.0


# ---------------------------------------------------------------- commands


@in_trio
async def test_dsdp_run_finds_voters_and_survives_its_leader(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with open_quorum_cluster(tmp_path) as cluster:
        identity = cluster.testbed.identity()
        peers = [option for node in cluster.nodes for option in ("--peer", str(node.address))]
        options = [*peers, "--home", str(cluster.testbed.home), "--name", identity.name]
        run = ["run", "hello", "--raw", "--max-tokens", "40", "--commit", "auto", "--json", "--no-mdns", *options]
        gates = [VerdictGate(node, wait_for_drafts=False) for node in cluster.nodes]
        codes = []

        async def ask() -> None:
            codes.append(await trio.to_thread.run_sync(main, run))

        async def leave_when_held(number: int) -> None:
            await gates[number].stopped()
            for other in range(3):
                if other != number:
                    gates[other].resume()
            await cluster.members[number].leave()
            gates[number].resume()

        async with trio.open_nursery() as nursery:
            for number, gate in enumerate(gates):
                gate.stop(20)
                nursery.start_soon(leave_when_held, number)
            await ask()
            nursery.cancel_scope.cancel()
        captured = capsys.readouterr()
        found = json.loads(captured.out)
        prompt = tuple(4 + byte % 508 for byte in b"hello")
        assert codes == [0] and tuple(found["token_ids"]) == target_only(contract(40, prompt=prompt))
        assert [stall["at_token"] > 0 for stall in found["interruptions"]] == [True]
        assert "interrupted after" in captured.err and "the response resumed after" in captured.err

        status = ["status", "-v", *options]
        assert await trio.to_thread.run_sync(main, status) == 1  # one of the three is away
        text = capsys.readouterr().out
        assert text.count("committed 45") >= 1 and "finished" in text
