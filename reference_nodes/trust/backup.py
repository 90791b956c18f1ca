"""Back up a cluster's certificate authority (CA) to one file, and restore it in another DSDP home directory."""

from __future__ import annotations

import hashlib
import json
import re
import secrets
import shutil
import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dsdpmodels import disk
from reference_nodes.paths import (
    CLIENT_NAME,
    DEFAULT_NAME,
    AlreadyThere,
    cluster_dir,
    name_of_host,
    publish_directory,
    replace_file,
)
from reference_nodes.trust.authority import FILES, Cluster, load_cluster
from reference_nodes.trust.certificates import TrustError
from reference_nodes.trust.home import local_identities
from reference_nodes.trust.lists import Revoked, from_document, to_document
from reference_nodes.trust.members import DENIED, Member, member_line, members
from reference_nodes.trust.members import FILE as MEMBERS_FILE
from reference_nodes.trust.revoked import EXPIRY_FILE, begin_epoch
from reference_nodes.trust.store import open_store
from reference_nodes.trust.tokens import fleet_tokens

FORMAT = "dsdp-backup-1"
MAX_BYTES = 64 << 20
TOP_LEVEL_FILES = (*FILES, MEMBERS_FILE, DENIED, EXPIRY_FILE)
TOKEN_FILE = re.compile(r"tokens/[0-9a-f]{16}/(terms\.json|[0-9a-f]{64}\.seat)")
"""Matches the files of a multi-use (fleet) join token: its policy, and one record per enrolled machine."""
REMINDER_FILE = "backup-suggested"
"""Marker file in the CA's directory that suppresses the backup reminder."""


class BadBackup(TrustError):
    """A file is not a backup that can be restored here."""

    code = "bad-backup"


def back_up(cluster: Cluster, target: Path) -> None:
    """Write the CA, its members, multi-use join tokens and revocations to ``target``, readable by this user only.

    It replaces only an earlier backup of the same cluster. Raises :class:`AlreadyThere`, :class:`TrustError`, OSError.
    """
    paths = [cluster.directory / name for name in TOP_LEVEL_FILES]
    paths += [path for token in fleet_tokens(cluster) for path in token.directory.iterdir()]
    files = {}
    for path in paths:
        if _belongs_in_backup(name := path.relative_to(cluster.directory).as_posix()):
            with suppress(FileNotFoundError):
                files[name] = path.read_text("utf-8", "replace")
    members_by_id = {member.node: member for member in (*_own_members(cluster), *members(cluster.directory))}
    files[MEMBERS_FILE] = "".join(map(member_line, members_by_id.values()))
    if target.exists() and not _has_key(target, files[FILES[0]]):
        raise AlreadyThere(f"{target} exists and is not a backup of this cluster.", "Choose another file name.")
    store = cluster.trust_store
    store.refresh()
    document = {"format": FORMAT, "files": files, "revoked": [*map(to_document, store.editions)]}
    document["sha256"] = _checksum(document)
    try:
        # Unlike files in a DSDP home directory, a backup must not inherit its directory's owner.
        disk.replace_file(target, json.dumps(document, indent=1).encode() + b"\n", 0o600)
    except OSError as error:
        raise TrustError(f"cannot write {target}: {error.strerror}.") from error
    dismiss_reminder(cluster)


def restore(source: Path, home: Path) -> Cluster:
    """Install the CA from a backup, on a member of its cluster or in an empty home.

    Raises :class:`BadBackup`, :class:`AlreadyThere`, :class:`TrustError`, OSError; no CA is installed then.
    """
    files, revocation_lists = _read(source)
    target = cluster_dir(home)
    if target.exists():
        raise AlreadyThere(f"{target} already holds a certificate authority.", "To replace it, run `dsdp leave` first.")
    staging = home / f".restoring-{secrets.token_hex(6)}"
    try:
        publish_directory(staging, {name: (content, 0o600) for name, content in files.items()})
        try:
            cluster = load_cluster(staging)
            begin_epoch(staging)  # Its revocation lists must not replace those that it has not seen (clause J-14).
        except TrustError as error:
            raise BadBackup(error.text.replace(str(staging), str(source)), "Use another backup.") from error
        _merge_into_home(home, cluster, revocation_lists)
        dismiss_reminder(cluster)
        staging.rename(target)
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    return replace(cluster, directory=target)


def dismiss_reminder(cluster: Cluster) -> None:
    """Keep `dsdp up` from suggesting a backup again."""
    with suppress(OSError):
        replace_file(cluster.directory / REMINDER_FILE, b"", 0o644)


def _merge_into_home(home: Path, cluster: Cluster, revocation_lists: list[Revoked]) -> None:
    """Import the backup's revocation lists. Raise if this machine is revoked or belongs to another cluster."""
    identities = local_identities(home)
    own = [identity for identity in identities if identity.cluster_id == cluster.cluster_id]
    if identities and not own:
        raise BadBackup("this machine belongs to another cluster than the backup.", "Run `dsdp leave` first.")
    store = open_store(cluster_dir(home), cluster.certificate)
    for revocation_list in revocation_lists:
        store.add(revocation_list)
    for identity in own:
        store.check(identity.certificate, "this machine", "Restore on another one, or run `dsdp leave` first.")


def _own_members(cluster: Cluster) -> list[Member]:
    """Return member records for this machine. It never joined, but the machine that restores the CA needs its name."""
    own = {each.name: each.node_id for each in local_identities(cluster.directory.parent, cluster.cluster_id)}
    client, host = own.pop(CLIENT_NAME, None), name_of_host(socket.gethostname())
    names = {node: host if name == DEFAULT_NAME else name for name, node in own.items()}
    return [Member(node, client, name, "", "first machine") for node, name in names.items()]


def _belongs_in_backup(name: str) -> bool:
    return name in TOP_LEVEL_FILES or TOKEN_FILE.fullmatch(name) is not None


def _checksum(document: object) -> str:
    return hashlib.sha256(json.dumps(document, sort_keys=True).encode()).hexdigest()


def _has_key(backup: Path, key: str) -> bool:
    """Return whether ``backup`` is a valid backup of the CA with this private key."""
    try:
        return backup.is_file() and _read(backup)[0].get(FILES[0]) == key.encode()
    except BadBackup:
        return False


def _read(source: Path) -> tuple[dict[str, bytes], list[Revoked]]:
    """Return a backup's files by relative path, and its revocation lists. Raises :class:`BadBackup`."""
    advice = "Name a file that `dsdp backup` wrote."
    try:
        with open(source, "rb") as file:
            document = disk.from_json(file.read(MAX_BYTES))
        if document["format"] != FORMAT:
            raise BadBackup(f"{source} has a format that this version cannot read.", "Upgrade dsdp.")
        files = {name: text.encode() for name, text in document["files"].items()}
        if document.pop("sha256") != _checksum(document) or not all(map(_belongs_in_backup, files)):
            raise ValueError("unexpected content")
        return files, [from_document(revocation_list) for revocation_list in document["revoked"]]
    except OSError as error:
        raise BadBackup(f"cannot read {source}: {error.strerror}.", advice) from error
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise BadBackup(f"{source} is damaged, or is not a backup.", advice) from error
