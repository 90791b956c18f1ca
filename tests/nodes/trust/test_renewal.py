"""Running nodes renew expiring certificates at the node with the authority, and only for their own keys."""

from __future__ import annotations

import json
from datetime import timedelta
from pathlib import Path

import pytest
import trio

from dsdproto.identity import node_id_text, spki_of
from dsdproto.registry import Role
from dsdproto.wire.messages import Renew, Renewed
from reference_nodes.cli.main import main as dsdp
from reference_nodes.client import open_session
from reference_nodes.lifecycle.renewal import Renewal, deny
from reference_nodes.node import Node, open_node
from reference_nodes.trust import NodeIdentity, create_identity, issue, new_key, read_identity, save_identity
from reference_nodes.trust.certificates import utc_now
from tests.support.live_nodes import PROMPT, LiveCluster, contract, in_trio


def expiring_identity(testbed: LiveCluster, base: Path, name: str = "old", days: int = 5) -> NodeIdentity:
    """Return an identity whose certificate expires in ``days`` days."""
    key = new_key()
    issued = utc_now() - timedelta(days=300)
    lifetime = timedelta(days=300 + days)
    certificate = issue(testbed.cluster, spki_of(key.public_key()), name, now=issued, lifetime=lifetime)
    return save_identity(base, name, key, certificate, testbed.cluster.certificate)


async def wait_for_renewal(node: Node) -> None:
    """Wait until the node's certificate has changed."""
    while node.identity is node.config.identity:
        await trio.testing.wait_all_tasks_blocked()
        await trio.sleep(0)


@in_trio
async def test_node_renews_over_its_link_without_interruption(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    old = expiring_identity(testbed, tmp_path / "far")
    async with (
        open_node(testbed.config(Role.LEADER, Role.VERIFIER)) as ca_node,
        open_node(testbed.config(Role.CLIENT, identity=old, host=None, peers=(ca_node.address,))) as node,
    ):
        await node.wait_for(Role.LEADER)
        await wait_for_renewal(node)
        assert node.identity is not None and not node.identity.expires_soon()
        assert node.identity.node_id == old.node_id and read_identity(old.directory).expires == node.identity.expires
        async with open_session(node, contract(8, prompt=PROMPT)) as session:
            await session.finish()
        node.peers.drop_all("a new link, with the new certificate")
        await node.wait_for(Role.LEADER)


@in_trio
async def test_the_authoritys_own_machine_renews_by_itself(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    async with open_node(testbed.config(Role.LEADER, identity=expiring_identity(testbed, tmp_path))) as node:
        await wait_for_renewal(node)
        assert node.identity is not None and not node.identity.expires_soon()


@in_trio
async def test_renewal_rejects_other_keys_and_denied_nodes(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    async with open_node(testbed.config(Role.LEADER)) as node:
        renewal = Renewal(node, lambda identity: None)
        mine, other = (spki_of(new_key().public_key()) for _ in range(2))
        from dsdproto.identity import node_id_from_spki

        me = node_id_from_spki(mine)
        assert renewal.take(me, Renew(name="me", public_key=mine)).certificate is not None
        assert renewal.take(me, Renew(name="me", public_key=other)) == Renewed()
        assert renewal.take(me, Renew(name="../x", public_key=mine)) == Renewed()
        assert renewal.take(me, Renew(name="me", public_key=b"garbage")) == Renewed()
        deny(testbed.cluster, me)
        assert renewal.take(me, Renew(name="me", public_key=mine)) == Renewed()


@in_trio
async def test_unusable_certificate_changes_nothing(tmp_path: Path) -> None:
    testbed, strangers = LiveCluster.create(tmp_path / "one"), LiveCluster.create(tmp_path / "two")
    old = expiring_identity(testbed, tmp_path / "far")
    before = old.certificate_path.read_bytes()
    async with open_node(testbed.config(Role.CLIENT, identity=old, host=None)) as node:
        renewal = Renewal(node, lambda identity: None)
        foreign = create_identity(strangers.cluster, tmp_path / "two", "x").certificate
        from cryptography.hazmat.primitives.serialization import Encoding

        for der in (b"garbage", foreign.public_bytes(Encoding.DER)):
            assert renewal.take(bytes(32), Renewed(certificate=der)) is None
        assert renewal.take(bytes(32), Renewed()) is None
        assert old.certificate_path.read_bytes() == before and node.identity is old


def test_dsdp_renew_on_the_authoritys_machine(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    testbed = LiveCluster.create(tmp_path)
    old = expiring_identity(testbed, tmp_path)
    assert dsdp(["renew", "--home", str(tmp_path), "--json"]) in (0, None)
    (row,) = json.loads(capsys.readouterr().out)["identities"]
    assert row["name"] == "old" and row["node"] == node_id_text(old.node_id)
    assert not read_identity(old.directory).expires_soon()
