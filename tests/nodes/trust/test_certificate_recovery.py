"""Certificates are renewed after expiry or a wrong clock, but never for a revoked machine (clause J-16)."""

import time
from dataclasses import replace
from datetime import timedelta

import pytest
import trio
from cryptography import x509
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto.errors import PeerError
from dsdproto.identity import node_id_text, spki_of
from dsdproto.registry import Role
from reference_nodes.cli.main import main
from reference_nodes.joining import recovery
from reference_nodes.joining.join import JoinBroken, JoinRefused, JoinUnreachable
from reference_nodes.joining.recovery import answer_recovery, recovery_request
from reference_nodes.lifecycle import renewal
from reference_nodes.network.known_members import known_members
from reference_nodes.node import open_node
from reference_nodes.trust import authority, issue, read_identity, renew_identity
from reference_nodes.trust.backup import back_up, restore
from reference_nodes.trust.certificates import certificate_name, utc_now
from reference_nodes.trust.limits import certified_roles, parent_node
from reference_nodes.trust.revoked import revoke, revoke_nodes
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.membership import fleet_machine, join_machine, new_fleet


@pytest.fixture
def testbed(tmp_path):
    return LiveCluster.create(tmp_path / "first")


@pytest.fixture
def laptop(testbed, tmp_path):
    """The laptop's node and client identities."""
    return join_machine(testbed.cluster, tmp_path / "laptop")


def backdate_certificate(testbed, identity, days, **limits):
    """Give the identity a certificate that was issued ``days`` days ago."""
    key = spki_of(identity.key.public_key())
    return renew_identity(identity, issue(testbed.cluster, key, "laptop", now=utc_now() - timedelta(days), **limits))


@pytest.mark.parametrize("days", [700, -730])
@pytest.mark.parametrize("machine", ["first", "laptop"])
@in_trio
async def test_a_command_renews_an_invalid_certificate(testbed, laptop, tmp_path, machine, days):
    old = backdate_certificate(testbed, laptop[1] if machine == "laptop" else testbed.identity(), days)
    async with open_node(testbed.config(Role.VOTER)) as node:
        words = ["status", "--home", str(tmp_path / machine), "--name", old.name, "--peer", node.address, "--no-mdns"]
        assert await trio.to_thread.run_sync(main, words) == 0
    assert read_identity(old.directory).node_id == old.node_id


@in_trio
async def test_a_node_renews_the_idle_client_of_its_machine(testbed, laptop, monkeypatch):
    monkeypatch.setattr(renewal, "CLOCK_POLL_S", 0)
    client = backdate_certificate(testbed, laptop[1], 350)
    async with (
        open_node(testbed.config(Role.LEADER)) as first,
        open_node(testbed.config(Role.VOTER, identity=laptop[0], peers=(first.address,))) as node,
    ):
        while read_identity(client.directory).needs_renewal:
            await node.peers.wait_for_change()
    assert read_identity(client.directory).expires > client.expires


@in_trio
async def test_a_wrong_clock_at_the_ca_replaces_no_certificate(testbed, laptop, monkeypatch):
    async with open_node(testbed.config(Role.VOTER)) as first:
        monkeypatch.setattr(authority, "utc_now", lambda: utc_now() + timedelta(100))
        with pytest.raises(JoinBroken):
            await renewal.renew(laptop[0], [first.address])
    assert read_identity(laptop[0].directory).certificate == laptop[0].certificate


def test_the_name_and_restrictions_are_preserved(testbed, laptop):
    old = backdate_certificate(testbed, laptop[1], 400, roles={Role.DRAFTER}, client_of=laptop[0].node_id)
    new = x509.load_der_x509_certificate(answer_recovery(testbed.cluster, recovery_request(old)).certificate)
    assert certificate_name(new) == "laptop"
    assert certified_roles(new) == {Role.DRAFTER}
    assert parent_node(new) == laptop[0].node_id


@pytest.mark.parametrize("ban", [revoke, renewal.deny])
def test_a_banned_node_and_its_client_are_refused(testbed, laptop, ban):
    ban(testbed.cluster, laptop[0].node_id)
    for identity in laptop:
        with pytest.raises(PeerError, match="revoked or denied"):
            answer_recovery(testbed.cluster, recovery_request(identity))


@pytest.mark.parametrize("age", [0, -730])
def test_a_revoked_node_is_still_refused_after_the_list_drops_it(testbed, laptop, monkeypatch, age):
    node = backdate_certificate(testbed, laptop[0], age)
    revoke(testbed.cluster, node.node_id)
    for days in range(0, 1700, 100):
        revoke_nodes(testbed.cluster, [], time.time() + days * 86400)
        monkeypatch.setattr(recovery, "utc_now", lambda days=days: utc_now() + timedelta(days))
        with pytest.raises(PeerError):
            answer_recovery(testbed.cluster, recovery_request(node))
    assert not testbed.cluster.trust_store.is_revoked(node.certificate)


def test_restored_ca_outlasts_certificates_issued_after_its_backup(testbed, laptop, tmp_path):
    back_up(testbed.cluster, tmp_path / "backup")
    node = backdate_certificate(testbed, laptop[0], -1000)
    restored = restore(tmp_path / "backup", tmp_path / "second")
    revoke(restored, node.node_id)
    revoke_nodes(restored, [], node.expires.timestamp())
    assert restored.trust_store.is_revoked(node.certificate)


@pytest.mark.parametrize("revoked", [False, True])
def test_expired_member_waits_until_the_ca_responds(testbed, laptop, tmp_path, monkeypatch, revoked):
    old = backdate_certificate(testbed, laptop[0], 400)
    errors = [JoinUnreachable("it is off.")] * 2 + [JoinRefused("revoked.")] * revoked

    async def renew(identity, peers):
        if errors:
            raise errors.pop(0)
        return backdate_certificate(testbed, identity, 0)

    monkeypatch.setattr(renewal, "renew", renew)
    monkeypatch.setattr("reference_nodes.cli.enrolling.backoff", lambda failures: 0)
    monkeypatch.setattr("reference_nodes.cli.up_command.start", lambda *_: 0)
    main(["up", "--home", str(tmp_path / "laptop"), "--name", old.name, "--no-mdns", "--no-http"])
    assert not errors
    assert read_identity(old.directory, check=False).valid != revoked


def test_a_certificate_of_an_older_ca_has_30_days(testbed, laptop, monkeypatch):
    monkeypatch.setattr(authority, "RECOVERABLE_URI", "dsdp:other")
    assert answer_recovery(testbed.cluster, recovery_request(backdate_certificate(testbed, laptop[0], 394)))
    with pytest.raises(PeerError, match="over 30 days"):
        answer_recovery(testbed.cluster, recovery_request(backdate_certificate(testbed, laptop[0], 396)))


def test_other_keys_clusters_and_fleets_are_refused(testbed, laptop, tmp_path):
    node, client = map(recovery_request, laptop)
    for request in (
        replace(node, certificate=client.certificate),
        replace(node, proof=client.proof),
        recovery_request(LiveCluster.create(tmp_path / "other").identity()),
        recovery_request(fleet_machine(new_fleet(testbed.cluster)[1], tmp_path / "pod")),
    ):
        with pytest.raises(PeerError):
            answer_recovery(testbed.cluster, request)


@pytest.mark.filterwarnings("ignore::cryptography.utils.CryptographyDeprecationWarning")
def test_a_modified_certificate_is_refused(testbed, laptop):
    request = recovery_request(laptop[0])

    @settings(deadline=None)
    @given(st.integers(0, 400), st.integers(1, 255))
    def check(index, mask):
        modified = bytearray(request.certificate)
        modified[index] ^= mask
        with pytest.raises(PeerError):
            answer_recovery(testbed.cluster, replace(request, certificate=bytes(modified)))

    check()


def test_status_omits_a_revoked_machine(testbed, laptop):
    identity = testbed.identity()
    assert known_members(identity) == {node_id_text(laptop[0].node_id): "laptop"}
    revoke(testbed.cluster, laptop[0].node_id)
    assert known_members(identity) == {}
