"""Bound the memory of zeroconf's record cache, to which anybody on the network can add.

zeroconf keeps at most 10,000 records, whatever their size. Only a TXT record can fill a whole packet of 9 kB.
"""

from __future__ import annotations

from collections import deque

from zeroconf import DNSText, RecordUpdate, RecordUpdateListener, Zeroconf

from reference_nodes.network.txt import MAX_RECEIVED_TXT_BYTES

MAX_OVERSIZED_RECORDS = 64
"""No node sends such TXT records. The latest stay cached so that a browser can report them as malformed."""


class OversizedRecords(RecordUpdateListener):
    """Evict the oldest oversized TXT records. Runs on zeroconf's event loop."""

    def __init__(self, zc: Zeroconf) -> None:
        super().__init__()
        self._cache = zc.cache
        self._records: deque[DNSText] = deque()

    def async_update_records(self, zc: Zeroconf, now: float, records: list[RecordUpdate]) -> None:
        for update in records:
            if isinstance(update.new, DNSText) and len(update.new.text) > MAX_RECEIVED_TXT_BYTES:
                self._records.append(update.new)

    def async_update_records_complete(self) -> None:
        while len(self._records) > MAX_OVERSIZED_RECORDS:
            record = self._records.popleft()
            if self._cache.async_get_unique(record) is not None:
                self._cache.async_remove_records([record])
            record.text = b""  # zeroconf's expiry heap keeps a reference to a removed record.
