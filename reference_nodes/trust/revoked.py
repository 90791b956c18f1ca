"""The certificate authority's (CA's) side of revocation: sign each new version of the list (clauses J-13, J-14, FL-5).

An entry revokes one node, or the whole fleet of machines that joined with one multi-use token.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from dsdpmodels.disk import from_json
from dsdproto.identity import REVOKED_CONTEXT, revoked_payload, sign
from dsdproto.registry import MAX_REVOKED
from reference_nodes.local import locks
from reference_nodes.paths import replace_file
from reference_nodes.trust.authority import NODE_LIFETIME, RECOVERY_PERIOD, Cluster, last_expiry
from reference_nodes.trust.certificates import TrustError
from reference_nodes.trust.lists import (
    FILE,
    FIRST_EPOCH,
    Revoked,
    current_editions,
    epoch_entries,
    fleet_entry,
    genuine,
    keep_revoked,
    read_revoked,
    revoked_entries,
    version_vector,
)
from reference_nodes.trust.members import members
from reference_nodes.trust.tokens import RETENTION_S, StoredToken, fleet_tokens, load_token

__all__ = ["FILE", "Revoked", "genuine", "keep_revoked", "read_revoked", "revoke"]

EPOCH_FILE = "epoch"
EXPIRY_FILE = "revoked-expiry.json"
MAX_WITH_FLEET_MACHINES = MAX_REVOKED * 3 // 4
"""The machines of a revoked fleet are also listed by id, for commands that see no certificate, up to this length."""


class _Expiry(NamedTuple):
    time: float
    """Unix time after which no certificate that the entry revokes is valid or renewable"""
    fleet: str = ""
    """the revoked fleet that the entry is part of"""


_Entries = dict[bytes, _Expiry | None]
"""Entries and their expiries. An entry without one is permanent, since the CA does not know when it is safe to drop."""


def revoke(cluster: Cluster, node_id: bytes, *, undo: bool = False) -> Revoked:
    """Revoke a node, or reinstate it with ``undo``. Return the new list. Raises :class:`TrustError` if it is full."""
    revoke_nodes(cluster, [node_id], time.time(), undo=undo)
    return read_revoked(cluster.directory)


def revoke_nodes(cluster: Cluster, nodes: Collection[bytes], now: float, *, undo: bool = False) -> bool:
    """Revoke or reinstate all of ``nodes`` in one edition; return whether that changed anything.

    Raises :class:`TrustError` and OSError; the list is unchanged then.
    """
    with _next_edition(cluster, now) as entries:
        changed = [node for node in set(nodes) if (node in entries) == undo]
        for node in changed:
            if not undo:
                entries[node] = None
            elif (expiry := entries.pop(node)) and expiry.fleet:
                raise TrustError(
                    f"cannot reinstate a machine that was revoked with fleet (multi-use) join token {expiry.fleet}."
                )
    return bool(changed)


def revoke_fleet(cluster: Cluster, fleet: str, now: float) -> bool:
    """Revoke a fleet by its id, then delete its token. Returns and raises as :func:`revoke_nodes`."""
    token = load_token(cluster, fleet)
    with _next_edition(cluster, now) as entries:
        changed = fleet_entry(fleet) not in entries
        expiry = None if token is None else _Expiry(_last_expiry(token, now), fleet)
        entries.setdefault(fleet_entry(fleet), expiry)
        for machine in () if token is None else token.enrollments(now):  # the machines that enrolled with it
            if len(entries) < MAX_WITH_FLEET_MACHINES:
                entries.setdefault(machine.node_id, expiry)
    if token is not None:
        token.void()
    return changed


def begin_epoch(directory: Path) -> None:
    """Mark a CA as restored, so that its lists cannot replace those that it has not seen (clause J-14)."""
    replace_file(directory / EPOCH_FILE, secrets.token_hex(len(FIRST_EPOCH)).encode() + b"\n", 0o644)
    # Since the backup, a machine may have been reinstated, renewed and revoked again. A fleet cannot.
    _write_expiries(directory, {entry: expiry for entry, expiry in _read_expiries(directory).items() if expiry.fleet})


@contextmanager
def _next_edition(cluster: Cluster, now: float) -> Iterator[_Entries]:
    """Yield the unexpired entries of all known lists for editing, then sign and store the result."""
    with locks.exclusive(cluster.directory / "lock"):
        store = cluster.trust_store
        store.refresh()
        editions = current_editions((*store.editions, read_revoked(cluster.directory)))
        before, expiries = revoked_entries(editions), _read_expiries(cluster.directory)
        outdated = {entry for entry, expiry in expiries.items() if now > expiry.time + RETENTION_S}
        entries: _Entries = {entry: expiries.get(entry) for entry in sorted(before - outdated)}
        yield entries
        edition = editions[-1]
        if len(editions) > 1 or entries.keys() != before:
            edition = _sign(cluster, editions, entries)
        issued = _issued_until(cluster, now)
        _write_expiries(cluster.directory, {entry: expiry or issued.get(entry) for entry, expiry in entries.items()})
        keep_revoked(cluster.directory, edition)
        store.refresh()


def _sign(cluster: Cluster, previous: tuple[Revoked, ...], entries: _Entries) -> Revoked:
    number = previous[-1].number + 1
    listed = entries.keys() | epoch_entries(version_vector(*previous) | {_epoch(cluster): number})
    for entry, expiry in entries.items():
        if len(listed) > MAX_REVOKED and expiry and expiry.fleet and entry != fleet_entry(expiry.fleet):
            listed.remove(entry)  # The entry of its fleet covers it.
    if len(listed) > MAX_REVOKED:
        raise TrustError(
            f"the revocation list is full ({MAX_REVOKED} entries); nothing was changed.",
            "Pass an id whose certificate has expired to `dsdp renew --deny NODE`, then remove it with --undo. "
            f"The ids are in {cluster.directory / FILE}.",
        )
    nodes = tuple(sorted(listed))
    return Revoked(number, nodes, sign(cluster.key, REVOKED_CONTEXT, revoked_payload(number, b"".join(nodes))))


def _issued_until(cluster: Cluster, now: float) -> dict[bytes, _Expiry]:
    """Return an upper bound on the validity of each known node's certificates, if it gets no more from now on."""
    ids = [node for member in members(cluster.directory) for node in (member.node, member.client) if node]
    expiry = max(now + NODE_LIFETIME.total_seconds(), last_expiry(cluster).timestamp())
    if (cluster.directory / EPOCH_FILE).exists():
        # A restored CA does not know what was signed after its backup, perhaps with a wrong clock.
        expiry = max(expiry, cluster.certificate.not_valid_after_utc.timestamp())
    bounds = [(expiry + RECOVERY_PERIOD.total_seconds(), node) for node in ids]
    bounds += [
        (_last_expiry(token, now), machine.node_id)
        for token in fleet_tokens(cluster)
        for machine in token.enrollments(now)
    ]
    return {node: _Expiry(bound) for bound, node in sorted(bounds)}


def _last_expiry(token: StoredToken, now: float) -> float:
    # A backup can bring a deleted token back, so the entry has to outlast the token too.
    return max(now, token.expires) + token.terms.lifetime.total_seconds()


def _epoch(cluster: Cluster) -> bytes:
    path = cluster.directory / EPOCH_FILE
    try:
        return int(path.read_bytes(), 16).to_bytes(len(FIRST_EPOCH), "big")
    except FileNotFoundError:
        return FIRST_EPOCH
    except (ValueError, OverflowError) as error:
        raise TrustError(
            f"{path} is damaged.", "Replace the file's contents with 16 random hexadecimal digits."
        ) from error


def _read_expiries(directory: Path) -> dict[bytes, _Expiry]:
    path = directory / EXPIRY_FILE
    try:
        rows = from_json(path.read_bytes()).items()
        return {bytes.fromhex(entry): _Expiry(float(row["time"]), str(row["fleet"])) for entry, row in rows}
    except FileNotFoundError:
        return {}
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError) as error:
        raise TrustError(
            f"{path} is damaged: {error}.",
            "Delete the file: it holds only the expiry times of revoked certificates, which stay revoked.",
        ) from error


def _write_expiries(directory: Path, entries: _Entries) -> None:
    rows = {entry.hex(): expiry._asdict() for entry, expiry in entries.items() if expiry}
    replace_file(directory / EXPIRY_FILE, json.dumps(rows, indent=1).encode() + b"\n", 0o644)
