"""Revocation lists, tokens and backups on disk: their bounds, damage, a full disk, and files made by root."""

from __future__ import annotations

import errno
import json
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdpmodels import disk
from dsdproto.errors import PeerError
from dsdproto.identity import JoinToken
from dsdproto.registry import MAX_REVOKED
from reference_nodes.cli.main import main
from reference_nodes.joining.handler import JoinHandler
from reference_nodes.joining.join import JoinDesk
from reference_nodes.lifecycle.renewal import deny
from reference_nodes.local.pid_file import hold_pid_file
from reference_nodes.paths import AlreadyThere
from reference_nodes.trust import TrustError, begin, tokens
from reference_nodes.trust.backup import BadBackup, _checksum, back_up, restore
from reference_nodes.trust.lists import fleet_entry
from reference_nodes.trust.members import members
from reference_nodes.trust.revoked import read_revoked, revoke, revoke_fleet, revoke_nodes
from reference_nodes.trust.store import TrustStore
from reference_nodes.trust.tokens import TokenPolicy, fleet_tokens, new_token, store_token
from tests.support.membership import fleet_machine, join_machine, join_request, new_fleet

DAY = 86400
IDS = [number.to_bytes(32, "big") for number in range(MAX_REVOKED + 1)]


@pytest.fixture
def cluster(tmp_path):
    return begin(tmp_path / "first", "test")[0]


def disk_full(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


def stored_entries(home, cluster):
    """What a new process on that machine finds."""
    store = TrustStore(home, cluster.certificate)
    store.refresh()
    return store.entries


def test_a_fleet_needs_one_entry_and_a_full_list_changes_nothing(cluster, tmp_path):
    fleets = [new_fleet(cluster)[1] for _ in range(3)]
    pods = [fleet_machine(fleet, tmp_path / fleet.id) for fleet in fleets]
    revoke_fleet(cluster, fleets[0].id, time.time())
    assert pods[0].node_id in read_revoked(cluster.directory).nodes
    revoke_nodes(cluster, IDS[: MAX_REVOKED - 2], time.time())
    revoke_fleet(cluster, fleets[1].id, time.time())
    with pytest.raises(TrustError, match="list is full"):
        revoke_fleet(cluster, fleets[2].id, time.time())
    store = cluster.trust_store
    assert [store.is_revoked(pod.certificate) for pod in pods] == [True, True, False]
    # The third fleet token remains, with its one enrolled machine.
    assert [len(fleet.enrollments(time.time())) for fleet in fleet_tokens(cluster)] == [1]


def test_entries_leave_a_month_after_their_last_renewable_certificate(cluster, tmp_path):
    now, fleet, laptop = time.time(), new_fleet(cluster)[1], join_machine(cluster, tmp_path / "laptop")[0].node_id
    pod = fleet_machine(fleet, tmp_path / "pod").node_id
    revoke_fleet(cluster, fleet.id, now)
    revoke_nodes(cluster, [laptop, IDS[0]], now)
    with pytest.raises(TrustError, match="revoked with fleet"):
        revoke(cluster, pod, undo=True)
    for days, left in ((30, {laptop, pod, fleet_entry(fleet.id)}), (31, {laptop}), (759, {laptop}), (761, set())):
        revoke_nodes(cluster, (), now + days * DAY)
        assert stored_entries(tmp_path / "first", cluster) == {IDS[0], *left}, "an unknown id stays"


def test_simultaneous_revocations_are_all_kept(cluster, monkeypatch):
    monkeypatch.setattr("reference_nodes.local.locks.LOCK_TIMEOUT_S", 60)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda node: revoke(cluster, node), IDS[:8]))
    assert read_revoked(cluster.directory).nodes == tuple(IDS[:8])


def test_a_directory_that_was_copied_back_builds_on_the_newest_list(cluster, tmp_path):
    shutil.copytree(cluster.directory, tmp_path / "copy")
    revoke(cluster, IDS[0])
    shutil.rmtree(cluster.directory)
    shutil.copytree(tmp_path / "copy", cluster.directory)
    revocation_list = revoke(cluster, IDS[1])
    assert (revocation_list.number, revocation_list.nodes) == (2, tuple(IDS[:2]))


@pytest.mark.parametrize(("before", "after"), [(1, 2), (1, 1), (2, 1)])
def test_a_restored_authority_cannot_drop_a_revocation_that_it_has_not_seen(cluster, tmp_path, before, after):
    member = join_machine(cluster, tmp_path / "member")[0].trust_store
    back_up(cluster, tmp_path / "backup")
    restored = restore(tmp_path / "backup", tmp_path / "second")
    for signer, node in zip([cluster] * before + [restored] * after, IDS):
        member.add(revoke(signer, node))
    assert stored_entries(tmp_path / "member", cluster) == set(IDS[: before + after])
    for revocation_list in member.editions:
        restored.trust_store.add(revocation_list)
    member.add(revoke(restored, IDS[0], undo=True))
    assert len(member.editions) == 1 and member.entries == set(IDS[1 : before + after])


@pytest.mark.parametrize("reserved", [True, False])
def test_a_revocation_holds_on_a_full_disk(cluster, tmp_path, monkeypatch, caplog, reserved):
    node, client = join_machine(cluster, tmp_path / "member")
    store, revocation_lists = node.trust_store, [revoke(cluster, each) for each in IDS[:2]]
    if reserved:
        store.reserve_space()
    with monkeypatch.context() as patch:
        patch.setattr(disk, "write_new", disk_full)
        for revocation_list in revocation_lists:
            store.add(revocation_list)
        assert client.trust_store.entries == set(IDS[:2])
        assert stored_entries(tmp_path / "member", cluster) == set(IDS[:2] if reserved else ())
    assert caplog.text.count("cannot save") == (not reserved)
    store.refresh()
    assert stored_entries(tmp_path / "member", cluster) == set(IDS[:2])


def test_forged_lists_are_ignored_and_logged_once(cluster, caplog):
    revocation_list, store = revoke(cluster, IDS[0]), cluster.trust_store
    store.refresh()
    for number in range(1, 5):
        store.add(replace(revocation_list, number=number, nodes=()))
    assert store.editions == (revocation_list,) and len(caplog.messages) == 1


@pytest.mark.parametrize("kind", ["in memory", "stored", "fleet"])
def test_a_refused_join_leaves_the_token_valid(cluster, tmp_path, monkeypatch, kind):
    lost = join_machine(cluster, tmp_path / "lost")[0]
    revoke(cluster, lost.node_id)
    handler = JoinDesk(cluster, ["a:1"])
    token = handler.token
    if kind != "in memory":
        store_token(cluster, token, TokenPolicy(None, 1 if kind == "fleet" else None), time.time())
        handler = JoinHandler(cluster)
    with pytest.raises(PeerError, match=r"was revoked.*dsdp leave"):
        handler.decide(join_request(token, lost.key))
    with monkeypatch.context() as patch, pytest.raises(PeerError, match="cannot record the join"):
        patch.setattr(disk, "write_new", disk_full)
        handler.decide(join_request(token))
    assert len(members(cluster.directory)) == 1
    assert handler.decide(join_request(token)).certificate


def test_a_denied_machine_of_a_fleet_cannot_renew_by_joining(cluster, tmp_path):
    token, fleet = new_fleet(cluster)
    pod = fleet_machine(fleet, tmp_path / "pod")
    deny(cluster, pod.node_id)
    with pytest.raises(PeerError, match="denied"):
        JoinHandler(cluster).decide(join_request(token, pod.key))


def test_half_a_line_does_not_hide_the_other_members(cluster, tmp_path, caplog):
    (cluster.directory / "members.jsonl").write_text('{"node": "aeb')
    join_machine(cluster, tmp_path / "laptop")
    assert [member.name for member in members(cluster.directory)] == ["laptop"]
    assert "line 1 is damaged" in caplog.text


def test_only_a_full_fleet_reads_its_slots_once(cluster, tmp_path, monkeypatch):
    (token, fleet), read, reads = new_fleet(cluster, 4), tokens._read_enrollment, []
    monkeypatch.setattr(tokens, "_read_enrollment", lambda path: reads.append(path) or read(path))
    pods = [fleet_machine(fleet, tmp_path / f"pod{number}") for number in range(4)]
    JoinHandler(cluster).decide(join_request(token, pods[0].key))
    assert not reads
    for _ in range(3):
        with pytest.raises(PeerError, match="limit of 4"):
            JoinHandler(cluster).decide(join_request(token))
    assert len(reads) == 4


def test_wrong_secrets_are_forgotten_with_their_token(cluster):
    handler = JoinHandler(cluster)
    for _ in range(3):
        token = new_token(cluster, ["a:1"], time.time() + 60)
        with store_token(cluster, token, TokenPolicy(), time.time()).held(), pytest.raises(PeerError):
            handler.decide(join_request(replace(token, secret=bytes(16))))
    assert len(handler._wrong) == 1


def test_a_token_survives_a_file_that_windows_saved(cluster):
    token = new_token(cluster, ["a:1"], 1)
    for saved_as in ("utf-8", "utf-16-le", "utf-16-be"):
        content = f"\ufeff{token.encode()}\r\n".encode(saved_as)
        for read_as in (saved_as, "utf-8", "cp1252", "cp437"):
            text = content.decode(read_as, "surrogateescape")
            assert JoinToken.parse(text) == JoinToken.parse(text.replace("\0", "")) == token


@pytest.mark.skipif(not hasattr(os, "geteuid") or os.geteuid() != 0, reason="needs root")
def test_files_written_by_root_belong_to_the_home_owner(tmp_path):
    try:
        os.chown(tmp_path, 61234, 61235)
    except OSError:
        pytest.skip("this user namespace has only one user")
    cluster = begin(tmp_path / "first", "test")[0]
    fleet_machine(new_fleet(cluster)[1], tmp_path / "pod")
    revoke(cluster, join_machine(cluster, tmp_path / "laptop")[0].node_id)
    back_up(cluster, tmp_path / "backup")
    restore(tmp_path / "backup", tmp_path / "second")
    foreign = {path.name for path in tmp_path.rglob("*") if (path.stat().st_uid, path.stat().st_gid) != (61234, 61235)}
    assert foreign == {"backup"}


def test_backup_and_restore_overwrite_nothing_else(cluster, tmp_path):
    backup, other = tmp_path / "backup", begin(tmp_path / "other", "other")[0]
    join_machine(other, tmp_path / "stranger")
    back_up(cluster, backup)
    revoke(cluster, join_machine(cluster, tmp_path / "lost")[0].node_id)
    back_up(cluster, backup)
    assert os.name == "nt" or backup.stat().st_mode & 0o777 == 0o600
    for target in (backup, tmp_path, cluster.key_path):
        with pytest.raises(AlreadyThere, match="not a backup of this cluster"):
            back_up(other, target)
    for home, text in (("other", "already holds"), ("stranger", "another cluster"), ("lost", "was revoked")):
        with pytest.raises((AlreadyThere, TrustError), match=text):
            restore(backup, tmp_path / home)
    document = json.loads(backup.read_text())
    document["files"]["../outside"] = ""
    del document["sha256"]
    backup.write_text(json.dumps(document | {"sha256": _checksum(document)}))
    with pytest.raises(BadBackup):
        restore(backup, tmp_path / "new")
    assert {path.parents[1].name for path in tmp_path.rglob("authority.key")} == {"first", "other"}


def test_damaged_files_give_clear_errors_and_no_false_entries(cluster, tmp_path):
    new_fleet(cluster)
    revoke(cluster, IDS[1])
    back_up(cluster, tmp_path / "backup")
    backup, listed = (path.read_bytes() for path in (tmp_path / "backup", cluster.directory / "revoked.json"))
    home = tmp_path / "new"

    @settings(max_examples=60, deadline=None, derandomize=True)
    @given(st.integers(0, 4000), st.integers(0, 9), st.sampled_from([b"", b"-", b"7", b"x", b"[]", b"1e999", b"\xff"]))
    def check(at, length, noise):
        def damage(content):
            return content[: at % len(content)] + noise + content[at % len(content) + length :]

        (home / "nodes/old").mkdir(parents=True)
        (home / "nodes/old/revoked.json").write_bytes(damage(listed))
        (home / "backup").write_bytes(damage(backup))
        try:
            assert stored_entries(home, cluster) <= {IDS[1]}
            assert restore(home / "backup", home).certificate == cluster.certificate
            assert len(list(home.glob("cluster/tokens/*/terms.json"))) == len(members(home / "cluster")) == 1
        except BadBackup:
            assert not list(home.rglob("authority.key"))
        finally:
            shutil.rmtree(home)

    check()


def test_leave_archives_the_whole_machine(cluster, tmp_path, capsys):
    home = tmp_path / "laptop"
    node, _ = join_machine(cluster, home)
    (home / "models").mkdir()
    with hold_pid_file(node.directory):
        assert main(["leave", "--home", str(home)]) == 1 and "is running" in capsys.readouterr().err
    assert main(["leave", "--home", str(home), "--json", "--no-mdns"]) == 0
    assert json.loads(capsys.readouterr().out)["identities"] == ["client", "default"]
    assert len(list(home.glob("former/*/nodes/*/node.key"))) == 2 and (home / "models").exists()
    assert main(["leave", "--home", str(home)]) == 1 and "not in a cluster" in capsys.readouterr().err
    first = ["--home", str(tmp_path / "first")]
    assert main(["leave", *first]) == 1 and "dsdp backup" in capsys.readouterr().err
    assert main(["leave", "--force", "--no-mdns", *first]) == 0
    other = begin(tmp_path / "first", "other")[0]
    assert {identity.cluster_id for identity in join_machine(other, home)} == {other.cluster_id}
