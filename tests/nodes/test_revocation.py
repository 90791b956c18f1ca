"""A node that was put out of the cluster gets no links any more, from nobody, also after restarts."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from dsdproto.identity import node_id_text
from dsdproto.registry import Role
from reference_nodes import revocation
from reference_nodes.cli.main import main as dsdp
from reference_nodes.joining.join import join, offer
from reference_nodes.node import Node, open_node
from reference_nodes.trust import NodeIdentity, create_identity, init_cluster
from reference_nodes.trust.members import Member, members
from reference_nodes.trust.revoked import FILE, Revoked, genuine, keep_revoked, read_revoked, revoke
from tests.live import Town, in_trio


@pytest.fixture
def town(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Town:
    monkeypatch.setattr(revocation, "LOOK_EVERY", 0.02)
    return Town.found(tmp_path)


def elsewhere(town: Town, machine: str) -> NodeIdentity:
    """An identity on a machine without the authority."""
    return create_identity(town.cluster, town.home / machine, machine)


async def until(condition: Callable[[], bool]) -> None:
    while not condition():
        await trio.sleep(0.005)


@in_trio
async def test_peers_part_with_a_revoked_node_for_good(town: Town, caplog: pytest.LogCaptureFixture) -> None:
    lost, middle = elsewhere(town, "lost"), elsewhere(town, "middle")
    leading = town.config(Role.LEADER, identity=middle)

    def met(node: Node, other: NodeIdentity) -> bool:
        return node.peers.linked(other.node_id)

    async with open_node(leading) as leader:
        asking = town.config(Role.CLIENT, identity=lost, host=None, peers=(leader.address,))
        async with open_node(asking) as thief:
            await thief.wait_for(Role.LEADER)
            async with open_node(town.config(Role.VERIFIER, peers=(leader.address,))) as home:
                await home.wait_for(Role.LEADER)
                revoke(town.cluster, lost.node_id)  # on the disk of that machine alone
                await until(lambda: not met(leader, lost))
            await until(
                lambda: any("revoked by the cluster's authority: this node itself" in t for t in caplog.messages)
            )
    again = replace(leading, identity=middle)
    async with open_node(again) as leader, open_node(replace(asking, peers=(leader.address or "",))) as thief:
        await until(lambda: any(f"refused {node_id_text(lost.node_id)}" in text for text in caplog.messages))
        assert not leader.peers.links
        revoke(town.cluster, lost.node_id, undo=True)
        keep_revoked(middle.directory, read_revoked(town.cluster.directory))
        await thief.wait_for(Role.LEADER)


def test_a_long_list_is_one_line_in_the_log(town: Town, caplog: pytest.LogCaptureFixture) -> None:
    identity = elsewhere(town, "here")
    for number in range(6):
        revoke(town.cluster, bytes([number]) * 32)
    revoke(town.cluster, identity.node_id)
    keep_revoked(identity.directory, read_revoked(town.cluster.directory))
    revocation.Revocation(None, identity)  # type: ignore[arg-type]
    said = [text.partition("authority: ")[2] for text in caplog.messages]
    assert said == ["this node itself", "6 nodes"]


def test_only_the_authority_makes_a_list(town: Town, tmp_path: Path) -> None:
    ids = [bytes([number]) * 32 for number in (2, 1)]
    for node in ids:
        revoked = revoke(town.cluster, node)
    assert (revoked.number, revoked.nodes) == (2, tuple(sorted(ids)))
    assert read_revoked(town.cluster.directory) == revoked
    assert genuine(revoked, town.cluster.certificate)
    for forged in (replace(revoked, number=3), replace(revoked, nodes=ids[:1]), replace(revoked, signature=b"")):
        assert not genuine(forged, town.cluster.certificate)
    assert not genuine(revoked, init_cluster(tmp_path / "other", "other").certificate)
    (town.cluster.directory / FILE).write_text("[]")
    with pytest.raises(Exception, match="is damaged"):
        read_revoked(town.cluster.directory)
    assert read_revoked(tmp_path) == Revoked()


@in_trio
async def test_a_machine_is_revoked_with_its_client(town: Town, capsys: pytest.CaptureFixture[str]) -> None:
    """`dsdp revoke` knows who joined."""
    tokens, taken = trio.open_memory_channel[str](1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            lambda: offer(town.cluster, ["127.0.0.1"], on_token=lambda t: tokens.send_nowait(t.encode()))
        )
        joined = await join(await taken.receive(), town.home / "far", "laptop")
    (member,) = members(town.cluster.directory)
    assert isinstance(member, Member) and (member.node, member.name) == (joined.node_id, "laptop")

    def run(*words: str) -> int:
        return dsdp(["revoke", *words, "--home", str(town.home), "--no-mdns"])

    create_identity(town.cluster, town.home, "client")
    assert await trio.to_thread.run_sync(run, "--json") == 0
    assert json.loads(capsys.readouterr().out)["members"][0]["revoked"] is False
    for wrong in ("nobody", "client"):
        assert await trio.to_thread.run_sync(run, wrong) == 2
    assert await trio.to_thread.run_sync(run, node_id_text(joined.node_id)[:6]) == 0
    assert set(read_revoked(town.cluster.directory).nodes) == {member.node, member.client}
    assert await trio.to_thread.run_sync(run, "laptop", "--undo") == 0
    assert read_revoked(town.cluster.directory).nodes == ()
