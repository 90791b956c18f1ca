"""The trust store: a machine's revocation lists, which decide whether a peer is still a member of the cluster.

All identities and processes of a DSDP home share ``trust/CLUSTER/``. The store also reads the list in the certificate
authority's directory, and any copies in the identities' directories.
"""

from __future__ import annotations

import json
import logging
import os
import threading
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from weakref import WeakValueDictionary

from cryptography import x509

from dsdpmodels.disk import from_json
from reference_nodes.local import locks
from reference_nodes.paths import cluster_dir, make_directory, replace_file
from reference_nodes.trust.certificates import TrustError, certificate_node_id, cluster_id_of
from reference_nodes.trust.limits import fleet_of, parent_node
from reference_nodes.trust.lists import (
    FILE,
    Revoked,
    current_editions,
    fleet_entry,
    from_document,
    genuine,
    revoked_entries,
    to_document,
)

log = logging.getLogger("dsdp.revoked")

RESERVE_BYTES = 136 << 10
"""Disk space that is allocated in advance, so that two full lists can be stored on a full disk."""
REVOKED_TEXT = "was revoked by the cluster's authority"
REJOIN_ADVICE = "To join again, run `dsdp leave`, then `dsdp up TOKEN` with a new token."


class NodeRevoked(TrustError):
    """A peer, or this machine, is no longer a member."""

    code = "revoked"


@lru_cache(maxsize=8)  # A node checks its own certificate every second.
def entries_for(certificate: x509.Certificate) -> frozenset[bytes]:
    """Return the list entries that revoke a certificate: its key, its fleet, and the node whose client it is."""
    entries = {certificate_node_id(certificate)}
    if (fleet := fleet_of(certificate)) is not None:
        entries.add(fleet_entry(fleet))
    if (node := parent_node(certificate)) is not None:
        entries.add(node)
    return frozenset(entries)


class TrustStore:
    """The revocation lists of one cluster in one home. Thread-safe; get it from :func:`open_store`.

    File errors are logged once and never raised: the lists in memory stay in force, and saving is tried again.
    """

    def __init__(self, home: Path, authority: x509.Certificate) -> None:
        self.directory = home / "trust" / cluster_id_of(authority).hex()
        self.editions: tuple[Revoked, ...] = ()
        """the lists in force, by ascending number"""
        self.entries: frozenset[bytes] = frozenset()
        """the node ids and fleet entries in them"""
        self._authority = authority
        self._file, self._reserve = self.directory / FILE, self.directory / "reserve"
        paths = (self._file, self._reserve, cluster_dir(home) / FILE, *home.glob(f"nodes/*/{FILE}"))
        self._contents = dict.fromkeys(paths, b"")
        """the content of each file when it was last parsed"""
        self._encoded = b""
        self._warned: set[str] = set()
        self._mutex = threading.RLock()

    def is_revoked(self, certificate: x509.Certificate) -> bool:
        """Return whether a certificate is revoked, including by lists that other local processes have stored."""
        self.refresh()
        return not self.entries.isdisjoint(entries_for(certificate))

    def check(self, certificate: x509.Certificate, who: str, advice: str = "") -> None:
        """Raise :class:`NodeRevoked` for a revoked certificate. ``who`` names its holder in the message."""
        if self.is_revoked(certificate):
            raise NodeRevoked(f"{who} {REVOKED_TEXT}.", advice)

    def add(self, edition: Revoked) -> None:
        """Adopt and save a list, unless it is outdated or forged."""
        with self._mutex:
            if self._adopt(edition):
                self.refresh()
            else:
                self._warn("ignored a revocation list that the cluster's authority has not signed")

    def watch(self, directory: Path) -> None:
        """Also read the list in this directory from now on."""
        with self._mutex:
            self._contents.setdefault(directory / FILE, b"")

    def refresh(self) -> None:
        """Adopt new lists from disk, and save any that are only in memory."""
        with self._mutex:
            self._load()
            if not self.editions or self._encoded in (self._contents[self._file], self._contents[self._reserve]):
                return
            try:
                make_directory(self.directory)
                with locks.exclusive(self.directory / "lock"):
                    self._load()
                    self._save()
            except OSError as error:
                self._warn(
                    f"cannot save the revocation list in {self.directory}: {error.strerror}. "
                    "Until that is fixed, only this process enforces it."
                )

    def reserve_space(self) -> None:
        """Allocate the files that saving needs on a full disk, if that is possible now."""
        with suppress(OSError):
            if not self._reserve.exists():
                make_directory(self.directory)
                with locks.exclusive(self.directory / "lock"):
                    replace_file(self._reserve, b"\n" * RESERVE_BYTES, 0o644)

    def _adopt(self, edition: Revoked) -> bool:
        """Adopt a list if it is new. Return False only if it is new but lacks the CA's signature."""
        editions = current_editions((*self.editions, edition))
        if editions != self.editions and edition.number:
            if not genuine(edition, self._authority):
                return False
            self.editions, self.entries = editions, revoked_entries(editions)
            self._encoded = json.dumps([to_document(each) for each in editions]).encode()
        return True

    def _load(self) -> None:
        for path, before in self._contents.items():
            try:
                content = self._contents[path] = self._read(path)
                if content and content != before:
                    found = from_json(content)
                    for document in found if isinstance(found, list) else [found]:
                        # The other files may belong to another cluster.
                        if not self._adopt(from_document(document)) and path == self._file:
                            raise ValueError("the revocation list's signature is wrong")
            except OSError as error:
                self._warn(f"{path} cannot be read: {error.strerror}.")
            except ValueError as error:
                self._warn(f"{path} is damaged: {error}. The next peer will send the list again.")

    def _read(self, path: Path) -> bytes:
        try:
            with open(path, "rb") as file:
                return (file.readline() if path == self._reserve else file.read()).strip()
        except FileNotFoundError:
            return b""

    def _save(self) -> None:
        try:
            replace_file(self._file, self._encoded + b"\n", 0o644)
        except OSError:
            if not self._reserve.exists() or len(self._encoded) >= RESERVE_BYTES:
                raise
            with open(self._reserve, "r+b") as file:  # Overwriting needs no new blocks.
                file.write(self._encoded + b"\n")
                file.flush()
                os.fsync(file.fileno())

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            log.warning("%s", text)


_stores: WeakValueDictionary[tuple[Path, x509.Certificate], TrustStore] = WeakValueDictionary()


def open_store(directory: Path, authority: x509.Certificate) -> TrustStore:
    """Return the store for an identity's or a CA's directory. A directory outside a home has its own store."""
    home = directory = directory.absolute()
    if directory.parent.name == "nodes":
        home = directory.parent.parent
    elif directory == cluster_dir(directory.parent):
        home = directory.parent
    # Share one object per process, so that the whole process enforces a list even if it cannot be saved.
    store = _stores.get((home, authority)) or _stores.setdefault((home, authority), TrustStore(home, authority))
    store.watch(directory)
    return store
