"""No node accepts links from a revoked node, even after restarts."""

from __future__ import annotations

import json
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio

from dsdp import connect
from dsdproto.connection import Connection, Side
from dsdproto.errors import NodeError
from dsdproto.identity import node_id_text, short_node_id
from dsdproto.registry import ALPN, ALPN_STATE, Role
from reference_nodes.cli import publishing
from reference_nodes.cli.asking import Asker, ask_status
from reference_nodes.cli.diagnose import check_identity, probe
from reference_nodes.cli.main import main as dsdp
from reference_nodes.cli.up_tokens import suggest_backup
from reference_nodes.joining.join import join, offer
from reference_nodes.lifecycle import revocation
from reference_nodes.network import tls
from reference_nodes.network.known_addresses import KnownAddresses, save_known
from reference_nodes.node import open_node
from reference_nodes.trust import NodeIdentity, create_identity, init_cluster
from reference_nodes.trust.backup import REMINDER_FILE, back_up, restore
from reference_nodes.trust.limits import fleet_of
from reference_nodes.trust.members import Member, members
from reference_nodes.trust.revoked import FILE, Revoked, genuine, read_revoked, revoke
from reference_nodes.trust.store import NodeRevoked
from tests.support.live_nodes import TARGET, LiveCluster, in_trio
from tests.support.membership import fleet_machine, join_machine, new_fleet
from tests.support.waiting import until


@pytest.fixture
def testbed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LiveCluster:
    monkeypatch.setattr(revocation, "LOOK_EVERY", 0.02)
    return LiveCluster.create(tmp_path)


def remote_identity(testbed: LiveCluster, machine: str) -> NodeIdentity:
    """An identity on a machine without the authority."""
    return create_identity(testbed.cluster, testbed.home / machine, machine)


@pytest.fixture
def command(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch):
    """Run a command on a machine; return its exit code and its JSON."""
    monkeypatch.setattr(publishing, "COLLECT_S", 0)
    monkeypatch.setattr(publishing, "CONFIRM_S", 30)

    async def run(home, *args):
        code = await trio.to_thread.run_sync(dsdp, [*map(str, args), "--home", str(home), "--json"])
        return code, json.loads(capsys.readouterr().out)

    return run


async def run_ignoring_revocation(config, task_status):
    """Run a node that ignores its own revocation, as a stolen machine might."""
    store = config.identity.trust_store
    store.add = lambda revocation_list: None
    async with open_node(config) as node:
        task_status.started(node)
        await trio.sleep_forever()


@in_trio
async def test_a_revoked_node_stops_until_it_is_reinstated(testbed, caplog, monkeypatch) -> None:
    stolen, middle = remote_identity(testbed, "lost"), remote_identity(testbed, "middle")
    async with (
        open_node(testbed.config(Role.LEADER, identity=middle)) as leader,
        open_node(testbed.config(Role.VERIFIER, peers=(leader.address,))),
    ):
        config = testbed.config(Role.VOTER, identity=stolen, peers=(leader.address,))
        with pytest.raises(NodeRevoked, match=r"this machine was revoked.*dsdp leave"):
            async with open_node(config):
                await leader.wait_for(Role.VOTER)
                revoke(testbed.cluster, stolen.node_id)
                await trio.sleep_forever()
        with monkeypatch.context() as patch, pytest.raises(NodeRevoked):
            patch.setattr(revocation, "REINSTATE_WAIT_S", 0.05)
            async with open_node(config):
                pytest.fail("a revoked node has started")
        assert check_identity(testbed.home / "lost", "lost")[1][0].code == "revoked"
        assert caplog.text.count(f"lost ({short_node_id(stolen.node_id)})") == 1
        revoke(testbed.cluster, stolen.node_id, undo=True)
        async with open_node(config) as back:
            await back.wait_for(Role.LEADER)


@in_trio
async def test_revocation_applies_to_all_local_identities(testbed, command, caplog) -> None:
    stolen, (node, client) = remote_identity(testbed, "lost"), join_machine(testbed.cluster, testbed.home / "two")
    node.trust_store.add(revoke(testbed.cluster, stolen.node_id))
    async with trio.open_nursery() as nursery:
        thief = await nursery.start(
            run_ignoring_revocation, testbed.config(Role.LEADER, Role.VERIFIER, identity=stolen)
        )
        async with open_node(
            testbed.config(Role.CLIENT, identity=client, host=None, peers=(thief.address,))
        ) as client_node:
            await until(lambda: "revoked" in str(client_node.peers.dialing()))
            assert not client_node.links_to()
        with pytest.raises(NodeRevoked, match="the node at"):
            await ask_status(thief.address, client)
        assert (await probe("127.0.0.1", thief.port, client)).code == "peer-revoked"
        code, status = await command(testbed.home / "two", "status", "--peer", thief.address)
        assert (code, [each["error"]["code"] for each in status["nodes"]]) == (1, ["revoked"])
        assert not caplog.messages
        async with open_node(testbed.config(Role.VOTER, identity=node)) as voter:
            for _ in range(3):
                with pytest.raises(NodeError):
                    await ask_status(voter.address, stolen)
        assert len(caplog.messages) == 1 and "refused lost" in caplog.text
        nursery.cancel_scope.cancel()


@in_trio
async def test_fleet_revocation_closes_links_after_slots_expire(testbed, command, caplog) -> None:
    fleet = new_fleet(testbed.cluster)[1]
    pod = fleet_machine(fleet, testbed.home / "pod")
    config = testbed.config(Role.LEADER, Role.VERIFIER, identity=remote_identity(testbed, "two"))
    async with open_node(config) as two, trio.open_nursery() as nursery:
        config = testbed.config(Role.VERIFIER, identity=pod, peers=(two.address,))
        rented = await nursery.start(run_ignoring_revocation, config)
        await rented.wait_for(Role.LEADER)
        # By hand, because a node closes a state link that it does not need.
        stream = await tls.connect("127.0.0.1", two.port, pod, alpn=ALPN_STATE)
        state = Connection(Side.DIALER, rented.hello, two.node_id, bytes(64), trio.current_time(), alpn=ALPN_STATE)
        await Asker(stream, state, "two")._up()
        await until(lambda: {link.alpn for link in two.peers.open_links() if link.up} == {ALPN, ALPN_STATE})
        links = two.peers.open_links()
        assert not fleet.enrollments(time.time() + 1000)
        code, report = await command(testbed.home, "revoke", "--fleet", fleet.id, "--peer", two.address)
        assert code == 0 and [each["name"] for each in report["confirmed"]] == ["two"]
        await until(lambda: not any(link.up for link in links))
        assert all("revoked" in link.reason for link in links)
        await trio.aclose_forcefully(stream)
        with pytest.raises(NodeError):
            await ask_status(two.address, pod)
        assert caplog.text.count("pod (") == 1
        nursery.cancel_scope.cancel()


@in_trio
async def test_another_member_takes_over_from_a_backup(testbed, command) -> None:
    backup, second = testbed.home / "backup", testbed.home / "second"
    successor, early, third = (
        join_machine(testbed.cluster, testbed.home / name)[0] for name in ("second", "early", "third")
    )
    token, fleet = new_fleet(testbed.cluster)
    revoke(testbed.cluster, bytes(32))
    assert (await command(testbed.home, "backup", backup))[0] == 0
    late, late_client = join_machine(testbed.cluster, testbed.home / "late")
    third.trust_store.add(revoke(testbed.cluster, early.node_id))
    async with open_node(testbed.config(Role.LEADER, identity=third)) as node:
        assert (await command(second, "restore", backup, "--peer", node.address))[0] == 0
        assert successor.trust_store.is_revoked(early.certificate)
        save_known(successor.directory, KnownAddresses(nodes={node_id_text(late.node_id): ()}))
        code, report = await command(second, "revoke", short_node_id(late.node_id), "--peer", node.address)
        assert (code, report["told"], report["unreached"]) == (0, 1, [])
        for identity in (early, late_client):
            with pytest.raises(NodeRevoked, match="this machine"):
                await ask_status(node.address, identity)
        assert (await command(testbed.home / "late", "status", "--no-mdns"))[1]["error"]["code"] == "revoked"
    async with open_node(testbed.config(Role.LEADER, identity=successor)) as node:
        pod = await join(replace(token, addresses=(node.address,)), testbed.home / "pod")
        assert fleet_of(pod.certificate) == fleet.id


@in_trio
async def test_command_lists_unreached_nodes_and_fails_without_effect(testbed, command) -> None:
    stolen, asleep = (join_machine(testbed.cluster, testbed.home / name)[0] for name in ("lost", "asleep"))
    for _ in range(2):
        code, report = await command(testbed.home, "revoke", "lost", "--no-mdns")
        assert (code, report["confirmed"], [each["name"] for each in report["unreached"]]) == (1, [], ["asleep"])
        assert "no node confirmed" in report["error"]["text"] and testbed.cluster.trust_store.is_revoked(
            stolen.certificate
        )
    async with open_node(testbed.config(Role.LEADER, identity=asleep)) as awake:
        for args, expected in ((["asleep", "--undo"], 1), (["lost"], 0), (["lost"], 1)):
            code, report = await command(testbed.home, "revoke", *args, "--peer", awake.address)
            assert (code, report["number"], report["told"]) == (expected, 1, 1)
            assert ("nothing changed" in str(report.get("error"))) == bool(expected)
    assert asleep.trust_store.is_revoked(stolen.certificate)


@in_trio
async def test_the_command_needs_no_confirmation_where_no_other_machine_is_left(testbed, command) -> None:
    join_machine(testbed.cluster, testbed.home / "lost")
    assert (await command(testbed.home, "revoke", "lost", "--no-mdns"))[0] == 0
    unknown = "revoke", "--fleet", "0" * 16, "--no-mdns"
    assert [(await command(testbed.home, *unknown, *more))[0] for more in ([], ["--force"], [])] == [2, 0, 1]


@in_trio
async def test_a_backup_is_suggested_once_when_a_second_machine_connects(testbed, capsys) -> None:
    async with open_node(testbed.config(Role.LEADER)) as first, trio.open_nursery() as nursery:
        nursery.start_soon(suggest_backup, testbed.cluster, first)
        for identity, notes in ((testbed.identity(), 0), (remote_identity(testbed, "two"), 1)):
            async with open_node(testbed.config(Role.CLIENT, identity=identity, peers=(first.address,))):
                await until(partial(first.link_to, identity.node_id))
                if notes:  # A link is up before its watchers run, so stay connected.
                    await until((testbed.cluster.directory / REMINDER_FILE).exists)
            assert capsys.readouterr().err.count("dsdp backup") == notes
        await suggest_backup(testbed.cluster, first)
        assert not capsys.readouterr().err


def test_only_the_authority_makes_a_list(testbed: LiveCluster, tmp_path: Path) -> None:
    ids = [bytes([number]) * 32 for number in (2, 1)]
    for node in ids:
        revoked = revoke(testbed.cluster, node)
    assert (revoked.number, revoked.nodes) == (2, tuple(sorted(ids)))
    assert read_revoked(testbed.cluster.directory) == revoked
    assert genuine(revoked, testbed.cluster.certificate)
    for forged in (replace(revoked, number=3), replace(revoked, nodes=ids[:1]), replace(revoked, signature=b"")):
        assert not genuine(forged, testbed.cluster.certificate)
    assert not genuine(revoked, init_cluster(tmp_path / "other", "other").certificate)
    (testbed.cluster.directory / FILE).write_text("[]")
    with pytest.raises(Exception, match="is damaged"):
        read_revoked(testbed.cluster.directory)
    assert read_revoked(tmp_path) == Revoked()


@in_trio
async def test_a_machine_is_revoked_with_its_client(testbed: LiveCluster, capsys: pytest.CaptureFixture[str]) -> None:
    """`dsdp revoke` knows who joined."""
    tokens, taken = trio.open_memory_channel[str](1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            lambda: offer(testbed.cluster, ["127.0.0.1"], on_token=lambda t: tokens.send_nowait(t.encode()))
        )
        joined = await join(await taken.receive(), testbed.home / "far", "laptop")
    (member,) = members(testbed.cluster.directory)
    assert isinstance(member, Member) and (member.node, member.name) == (joined.node_id, "laptop")

    def run(*args: str) -> int:
        return dsdp(["revoke", *args, "--home", str(testbed.home), "--no-mdns"])

    create_identity(testbed.cluster, testbed.home, "client")
    assert await trio.to_thread.run_sync(run, "--json") == 0
    assert json.loads(capsys.readouterr().out)["members"][0]["revoked"] is False
    for wrong in ("nobody", "client"):
        assert await trio.to_thread.run_sync(run, wrong) == 2
    assert await trio.to_thread.run_sync(run, node_id_text(joined.node_id)[:6]) == 0
    assert set(read_revoked(testbed.cluster.directory).nodes) == {member.node, member.client}
    assert await trio.to_thread.run_sync(run, "laptop", "--undo") == 0
    assert read_revoked(testbed.cluster.directory).nodes == ()


@in_trio
async def test_response_cut_by_revocation_is_incomplete(testbed) -> None:
    node, _ = join_machine(testbed.cluster, testbed.home / "lost")
    async with open_node(testbed.config(Role.LEADER, Role.VERIFIER, target=f"{TARGET}@20,1,0")) as leader:

        def read():
            with connect(leader.address, home=testbed.home / "lost") as cluster:
                for _ in cluster.stream("hi", max_tokens=4000):
                    node.trust_store.add(revocation_list)

        # The leader must not learn of the revocation, or it would end the session first.
        back_up(testbed.cluster, testbed.home / "backup")
        revocation_list = revoke(restore(testbed.home / "backup", testbed.home / "second"), node.node_id)
        with pytest.raises(NodeRevoked):
            await trio.to_thread.run_sync(read)
