"""Keep a node's table of named keys in step with its file, which ``dsdp key`` changes, and with its peers."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from dsdpmodels.disk import from_json
from reference_nodes.callers.key_table import KeyTable, NamedKey, encode_table, merge, parse_table
from reference_nodes.paths import replace_file
from reference_nodes.polling import next_poll

log = logging.getLogger("dsdp.keys")

FILE = "api-keys.json"
POLL_INTERVAL_S = 0.5
SPREAD_S = 0.25
"""Seconds for a report to reach the peers, after which ``dsdp key`` is told that its change applies."""
SYNC_TIMEOUT_S = 8.0
"""Seconds after its start for which a node waits for its peers' revocations, before it trusts its own file."""
LOCK_TIMEOUT_S = 10.0


class StoredKeys(NamedTuple):
    """The content of :data:`FILE`."""

    keys: KeyTable
    has_peers: bool = False
    """whether another machine has had the table, and so may revoke a key while this one is off"""
    is_pending: bool = False
    """whether the node has yet to spread a change"""


def read_keys(directory: Path) -> StoredKeys:
    """Return the keys in an identity directory. Raises OSError, and ValueError for a damaged file."""
    try:
        document = from_json((directory / FILE).read_bytes())
    except FileNotFoundError:
        return StoredKeys({})
    if not isinstance(document, dict) or not isinstance(document.get("keys"), dict):
        raise ValueError("it has no table of keys")
    return StoredKeys(parse_table(document["keys"]), bool(document.get("has_peers")), bool(document.get("is_pending")))


def change_keys(directory: Path, change: Callable[[StoredKeys], StoredKeys]) -> StoredKeys:
    """Apply a change under the file's lock, and return the result. Raises as :func:`read_keys` does."""
    from filelock import FileLock

    with FileLock(directory / f"{FILE}.lock", LOCK_TIMEOUT_S):
        before = read_keys(directory)
        if (after := change(before)) != before:
            replace_file(directory / FILE, json.dumps(after._asdict(), indent=1).encode(), 0o600)
        return after


class KeyStore:
    """The named keys that one node knows. It has none from its file, and passes none on, until :meth:`open`.

    :param on_change: called when :attr:`encoded` has changed.
    """

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._table: KeyTable = {}
        self._stored = StoredKeys({})
        self._directory: Path | None = None
        self._version: object = None
        self._heard, self._trusted_at = trio.Event(), 0.0
        self._requests: dict[trio.CancelScope, Hashable] = {}
        self.encoded: bytes | None = None
        """the table for peers; None if there is nothing to send"""

    def open(self, directory: Path, nursery: trio.Nursery) -> None:
        """Start to follow the file in an identity directory. Further calls do nothing."""
        if self._directory is None:
            self._directory, self._trusted_at = directory, trio.current_time() + SYNC_TIMEOUT_S
            self._refresh()
            self._announce()
            nursery.start_soon(self._run, directory)

    def take(self, table: KeyTable) -> None:
        """Adopt a peer's table."""
        self._merge(table)
        self._heard.set()

    async def current(self) -> KeyTable:
        """Return the table with the latest changes to the file. After a start, it may wait for the peers first."""
        self._refresh()
        if self._stored.has_peers and not self._heard.is_set():
            with trio.move_on_at(self._trusted_at):
                await self._heard.wait()
        return self._table

    def is_revoked(self, digest: Hashable) -> bool:
        return isinstance(digest, str) and self._table.get(digest, NamedKey("", 0)) is None

    @contextmanager
    def until_revoked(self, digest: Hashable) -> Iterator[None]:
        """Cancel the block when the key with this digest is revoked."""
        with trio.CancelScope() as scope:
            self._requests[scope] = digest
            try:
                yield
            finally:
                del self._requests[scope]

    def _merge(self, table: KeyTable) -> None:
        if (merged := merge(self._table, table)) != self._table:
            self._table = merged
            self._announce()
            for scope, digest in self._requests.items():
                if self.is_revoked(digest):
                    scope.cancel()

    def _announce(self) -> None:
        if self._directory is not None and self._table:
            self.encoded = encode_table(self._table)
            self._on_change()

    def _refresh(self) -> None:
        if self._directory is None:
            return
        version = None
        with suppress(OSError):
            file = (self._directory / FILE).stat()
            version = file.st_mtime_ns, file.st_size, file.st_ino
        if version != self._version:
            self._version = version
            try:
                self._stored = read_keys(self._directory)
            except (OSError, ValueError) as error:
                log.warning("cannot read %s: %s. Fix or delete the file", self._directory / FILE, error)
            self._merge(self._stored.keys)

    async def _run(self, directory: Path) -> None:
        while True:
            self._refresh()
            wanted = StoredKeys(self._table, self._stored.has_peers or self._heard.is_set())
            if self._table and self._stored != wanted:
                await trio.sleep(SPREAD_S if self._stored.is_pending else 0)
                with suppress(OSError, ValueError):  # The next poll tries again.
                    await trio.to_thread.run_sync(change_keys, directory, partial(_with_spread, wanted))
            await trio.sleep_until(next_poll(POLL_INTERVAL_S))


def _with_spread(spread: StoredKeys, stored: StoredKeys) -> StoredKeys:
    keys = merge(stored.keys, spread.keys)
    return StoredKeys(keys, spread.has_peers, is_pending=keys != spread.keys)
