"""Serve state to other verifiers, from the model's memory or else from disk (SPEC.md, 14.5 and 14.6)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from dsdproto.effects import AfterSent, Key, LinkUp, Send, SetTimer, Speaker
from dsdproto.errors import PeerError
from dsdproto.policy.transfer import TransferPolicy
from dsdproto.registry import STATE_BLOCK, ErrorCode
from dsdproto.roles.work import ExportItem
from dsdproto.state._disk import Item
from dsdproto.state._sender import IDLE_TIMEOUT_S, MAX_TRANSFERS, KvSender, split_names
from dsdproto.state.names import KvFormat, block_names
from dsdproto.wire.messages import Done, Fetch, Held

SENT_TIMER = "state sent"
"""Timer: the data queued for a transfer has been sent."""
TIMEOUT_TIMER = "state late"
"""Timer: check for uploads whose receiver has timed out."""
TIME_DIVISOR = 4
"""While sessions are active, uploads get the verifier's time divided by this (clause ST-5)."""
MAX_BUDGET_S, MIN_BUDGET_S = 0.05, 0.001
"""Maximum time budget that uploads can accumulate, and the minimum worth waking up for, in seconds."""
BUDGET_TIMER = "state turn"
"""Timer: uploads have time budget again."""


@dataclass(frozen=True, slots=True)
class Prefix:
    """A token prefix whose KV state the model holds under ``key``."""

    key: Key
    scope: bytes
    """the cache domain or session that may access it (clause ST-14)"""
    tokens: tuple[int, ...]
    names: Sequence[bytes] | None = None
    """the names of its blocks, if they are known"""


@dataclass(slots=True)
class StateCounters:
    """Counters for status output and benchmarks."""

    adopted: int = 0
    """positions downloaded instead of computed"""
    given: int = 0
    """bytes uploaded"""
    refused: int = 0
    """number of times that downloaded state was invalid"""


@dataclass(slots=True)
class Uploads(Speaker):
    """The holder's half of an `Exchange`."""

    form: KvFormat | None
    """format of the target's KV state; None disables transfers"""
    policy: TransferPolicy = field(default_factory=TransferPolicy)
    counters: StateCounters = field(default_factory=StateCounters)
    links: dict[int, LinkUp] = field(default_factory=dict)
    holder: KvSender = field(default_factory=KvSender)
    has_disk: bool = field(default=False, kw_only=True)
    """whether what the model lacks is left to :meth:`next_read`, instead of being reported as absent"""
    _items: dict[Key, dict[bytes, tuple[Prefix, int]]] = field(default_factory=dict, init=False)
    """for each upload, the prefix and end position of each requested block that the model may have, by name"""
    _sending: set[Key] = field(default_factory=set, init=False)
    """uploads whose queued bytes have not been sent yet"""
    _exporting: tuple[Key, Item] | None = field(default=None, init=False)
    """the upload for which the model is exporting an item"""
    _budget_s: float = field(default=0.0, init=False)
    """remaining time budget for uploads while sessions are active, in seconds"""
    _budget_updated_at: float = field(default=0.0, init=False)
    """time at which the budget was last updated"""

    def _begin_upload(self, key: Key, message: Fetch, prefixes: Iterable[Prefix], now: float) -> None:
        """Handle FETCH. Raises PeerError."""
        self._check_share(key[0])
        self.holder.fetch(key, message, now)
        self._items[key] = self._find(message, prefixes)
        self.out.append(SetTimer(TIMEOUT_TIMER, now + IDLE_TIMEOUT_S))

    def _check_share(self, link: int) -> None:
        """Raise PeerError if one peer would use all upload slots, leaving none for others (clause ST-5)."""
        requester = self.links[link].peer.node_id
        if sum([self.links[each].peer.node_id == requester for each, _ in self.holder.transfers]) >= MAX_TRANSFERS - 1:
            raise PeerError(ErrorCode.OVERLOADED, "ST-5", "the requester has too many KV cache transfers in progress")

    def fired(self, key: object, now: float) -> None:
        """Handle a state plane timer."""
        if key == TIMEOUT_TIMER:
            for late in self.holder.late(now):
                self._end(late)
            if self.holder.transfers:
                self.out.append(SetTimer(TIMEOUT_TIMER, now + IDLE_TIMEOUT_S))
        elif isinstance(key, tuple) and key[0] == SENT_TIMER:
            self._sending.discard(key[1])
            self.holder.sent(key[1], now)
            self._send(key[1])

    def _find(self, message: Fetch, prefixes: Iterable[Prefix]) -> dict[bytes, tuple[Prefix, int]]:
        """Return where the model holds each requested block, by block name (clause ST-9)."""
        found: dict[bytes, tuple[Prefix, int]] = {}
        if self.form is None or (message.checkpoint and not self.form.checkpoint_bytes):
            return found
        wanted = set(split_names(message.names))
        for prefix in prefixes:
            for number, name in enumerate(prefix.names or block_names(self.form, prefix.scope, prefix.tokens), 1):
                if name in wanted:
                    found[name] = prefix, STATE_BLOCK * number
        return found

    def _needing_disk(self) -> list[Key]:
        """Return the uploads whose next item is not in memory."""
        return [key for key, each in self.holder.transfers.items() if each.wanted() not in self._items[key]]

    def next_read(self) -> tuple[Key, Item] | None:
        """Return an upload and the item to read from disk for it. Pass the result to :meth:`supply`."""
        wanted = self.holder.next(self.holder.transfers.keys() - self._needing_disk())
        if wanted is None:
            return None
        key, name = wanted
        return key, Item(name, self.holder.transfers[key].checkpoint)

    def next_export(self, now: float, busy: bool) -> ExportItem | None:
        """Return the next block for the model to export, if the budget allows. ``busy``: sessions are active."""
        self._budget_s, self._budget_updated_at = (
            min(MAX_BUDGET_S, self._budget_s + (now - self._budget_updated_at) / TIME_DIVISOR),
            now,
        )
        if self._exporting is not None:
            return None
        if busy and self._budget_s <= 0:
            self.out.append(SetTimer(BUDGET_TIMER, now + TIME_DIVISOR * (MIN_BUDGET_S - self._budget_s)))
            return None
        while (wanted := self.holder.next(self._needing_disk() if self.has_disk else ())) is not None:
            key, name = wanted
            transfer = self.holder.transfers[key]
            item = Item(name, transfer.checkpoint)
            if name in self._items[key]:
                self._exporting = key, item
                prefix, end = self._items[key][name]
                return ExportItem(prefix.key, prefix.tokens[:end], not transfer.announced, item.checkpoint)
            self.supply(key, item, None)
        return None

    def exported(self, found: tuple[bytes, bytes] | None, took: float) -> None:
        """Handle an export result: an item and its digest, or None if the model does not have it."""
        self._budget_s = max(-MAX_BUDGET_S, self._budget_s - took)
        if self._exporting is None:
            return
        key, item = self._exporting
        self._exporting = None
        if found is None and self.has_disk:
            self._items.get(key, {}).pop(item.name, None)
        else:
            self.supply(key, item, found)

    def supply(self, key: Key, item: Item, found: tuple[bytes, bytes] | None) -> None:
        """Give an upload an item's bytes and digest, or None if it is absent. A late result is ignored."""
        transfer = self.holder.transfers.get(key)
        if transfer is None or transfer.wanted() != item.name:
            return
        if not transfer.announced:
            data, digest = found or (b"", None)
            self._send_held(key, transfer.digest(digest, data))
        elif found is None:
            self._end(key)
        else:
            transfer.block(found[0])
            self._send(key)

    def _send_held(self, key: Key, held: Held | None) -> None:
        if held is not None:
            self.out.append(Send(*key, held))
            self._send(key)

    def _send(self, key: Key) -> None:
        """Queue the next data of an upload, unless the previous data is still being sent."""
        transfer = self.holder.transfers.get(key)
        if transfer is None or key in self._sending:
            return
        before = transfer.sent
        parts = [Send(*key, part) for part in transfer.parts()]
        self.counters.given += transfer.sent - before
        if parts:
            self._sending.add(key)
            self.out += [*parts, AfterSent(key[0], (SENT_TIMER, key), key[1])]

    def _end(self, key: Key) -> None:
        self._forget(key)
        self.out.append(Send(*key, Done()))

    def _forget(self, key: Key) -> None:
        self.holder.transfers.pop(key, None)
        self._items.pop(key, None)
        self._sending.discard(key)
