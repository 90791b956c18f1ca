"""Backward compatibility of cluster credentials.

This version reads the data directories, join tokens and revocation lists of every earlier release, and nodes of those
releases relay this version's revocation lists.
"""

from __future__ import annotations

import json
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from dsdproto.identity import JoinToken
from dsdproto.registry import Role
from reference_nodes.cli.asking import ask_status
from reference_nodes.joining.join import join
from reference_nodes.node import open_node
from reference_nodes.trust import cluster_id_of, load_cluster, load_identity
from reference_nodes.trust.backup import back_up, restore
from reference_nodes.trust.certificates import certificate_node_id, key_file
from reference_nodes.trust.members import denied, members
from reference_nodes.trust.revoked import revoke
from reference_nodes.trust.store import open_store
from reference_nodes.trust.tokens import fleet_tokens
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.processes import DSDP, spawn
from tests.support.releases import RELEASES, unpack

SAMPLES = json.loads((Path(__file__).parents[2] / "released/trust.json").read_text("utf-8"))
"""By release: an already used join token, and the files of :func:`create_released_homes` that hold no private key."""
STORES = json.loads((Path(__file__).parents[2] / "released/trust-0.5.0.json").read_text("utf-8"))
"""Files of 0.5.0: a CA backup without its key (the scalar 1), and a later store with revocation lists of two epochs."""
CERTIFICATES = {name: x509.load_pem_x509_certificate(pem.encode()) for name, pem in STORES["certificates"].items()}


def create_released_homes(version, root):
    """Use an old release to create a cluster in first/, join a node from lost/, and revoke it (except in 0.1.0).

    Return the used join token, and a multi-use (fleet) token, which is None before 0.4.
    """
    source, first = unpack(version, root / "source"), ["--home", str(root / "first"), "--json"]

    def run(*args):
        return json.loads(subprocess.run([*DSDP, *args], cwd=source, check=True, stdout=subprocess.PIPE).stdout)

    run("init", *first)
    token_command = [*DSDP, "token", "--host", "127.0.0.1", "--ttl", "120", *first]
    with spawn(token_command, cwd=source) as token_server:
        token = json.loads(token_server.stdout.readline())["token"]
        run("join", token, "--name", "lost", "--home", str(root / "lost"), "--json")
        token_server.communicate()
    if version != "0.1.0":
        run("revoke", "lost", "--no-mdns", *first)
    fleet = run("token", "--fleet", "2", "--advertise", "127.0.0.1:1", *first)["token"] if version >= "0.4" else None
    return token, fleet


@pytest.mark.parametrize("version", SAMPLES)
def test_old_revocation_list_applies_to_all_local_identities(version, tmp_path):
    """Old releases stored a revocation list per identity. It now applies to the machine's other identities too."""
    sample, old = SAMPLES[version], tmp_path / "nodes/default"
    authority, revoked = (
        x509.load_pem_x509_certificate(sample[name].encode()) for name in ("authority.pem", "node.pem")
    )
    assert JoinToken.parse(sample["token"]).cluster == cluster_id_of(authority)
    old.mkdir(parents=True)
    for name in sample.keys() & {"revoked.json", "members.jsonl"}:
        (old / name).write_text(sample[name])
    assert [member.name for member in members(old)] == ["lost"] * (version != "0.1.0")
    for _ in range(2):  # The second time, the list comes from the trust store.
        assert open_store(tmp_path / "nodes/client", authority).is_revoked(revoked) == (version != "0.1.0")
        (old / "revoked.json").unlink(missing_ok=True)


@pytest.mark.slow
@pytest.mark.parametrize("version", RELEASES)
@in_trio
async def test_old_data_directory_works_and_can_be_restored(version, tmp_path):
    """A node on an old data directory interoperates with one whose CA was restored from a backup of that directory."""
    fleet = create_released_homes(version, tmp_path)[1]
    revoked = load_identity(tmp_path / "lost", "lost")
    back_up(load_cluster(tmp_path / "first/cluster"), tmp_path / "backup")
    testbed = LiveCluster(tmp_path / "second", restore(tmp_path / "backup", tmp_path / "second"))
    assert testbed.cluster.trust_store.is_revoked(revoked.certificate) == (version != "0.1.0")
    revoke(testbed.cluster, revoked.node_id, undo=True)
    async with open_node(testbed.config(Role.LEADER)) as second:
        config = testbed.config(Role.VOTER, identity=load_identity(tmp_path / "first"), peers=(second.address,))
        async with open_node(config) as first:
            await first.wait_for(Role.LEADER)
            assert (await ask_status(second.address, revoked))["links"]
            for number, node in enumerate((first, second) if fleet else ()):
                token = replace(JoinToken.parse(fleet), addresses=(node.address,))
                assert (await join(token, tmp_path / f"pod{number}")).in_fleet


def revoked_names(store):
    return {name for name, certificate in CERTIFICATES.items() if store.is_revoked(certificate)}


def test_a_trust_store_of_0_5_0_opens_unchanged(tmp_path):
    ((name, text),) = STORES["store"].items()
    (tmp_path / name).parent.mkdir(parents=True)
    (tmp_path / name).write_text(text)
    authority = x509.load_pem_x509_certificate(STORES["backup"]["files"]["authority.pem"].encode())
    assert revoked_names(open_store(tmp_path / "nodes/default", authority)) == {"lost", "stolen", "pod"}
    assert (tmp_path / name).read_text() == text


def test_a_backup_of_0_5_0_is_restored_whole(tmp_path, monkeypatch):
    issued_at = CERTIFICATES["pod"].not_valid_before_utc
    monkeypatch.setattr("reference_nodes.trust.certificates.utc_now", lambda: issued_at)
    key, _ = key_file(ec.derive_private_key(1, ec.SECP256R1()))
    files = STORES["backup"]["files"] | {"authority.key": key.decode()}
    (tmp_path / "backup").write_text(json.dumps(STORES["backup"] | {"files": files}))
    cluster = restore(tmp_path / "backup", tmp_path / "home")
    assert [member.name for member in members(cluster.directory)] == ["lost", "denied", "stolen"]
    assert revoked_names(cluster.trust_store) == {"lost"}
    assert denied(cluster) == {certificate_node_id(CERTIFICATES["denied"])}
    (fleet,) = fleet_tokens(cluster)
    assert [enrollment.certificate for enrollment in fleet.enrollments(issued_at.timestamp())] == [CERTIFICATES["pod"]]
