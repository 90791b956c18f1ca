"""KV cache transfers between verifiers, over the protocol's state plane (SPEC.md, 14.4 to 14.6).

A verifier downloads blocks of a prefix, last block first, from one that holds them::

    receiver: ASSIGN, sources --> DIALING --LinkUp--> REQUESTING --HELD--> RECEIVING --prefill reaches them--> (none)
                                     |                    |                    |
                                     +--------------------+--------------------+--- fails: the next source, or none
    sender:   FETCH --> digests --> HELD --> PART ... --> DONE

Nothing blocks on a transfer. The receiver prefills from the start of the prefix in the meantime, until it meets the
downloaded blocks. It requests blocks by content-derived name, in batches with one channel each. HELD lists the digests
of those that the sender has, PART carries their bytes, and GRANT extends the flow control window.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

from dsdproto.effects import AfterSent, CloseLink, Key, LinkUp, Reach, Received, Refuse, Send, SetTimer, Speaker
from dsdproto.errors import PeerError
from dsdproto.policy.transfer import TransferPolicy
from dsdproto.prefix import PrefixChain
from dsdproto.registry import DIGEST_BYTES, NODE_ID_BYTES, STATE_BLOCK, ErrorCode
from dsdproto.roles.work import ExportItem
from dsdproto.state._receiver import FetchState, KvReceiver
from dsdproto.state._sender import IDLE_TIMEOUT_S, MAX_TRANSFERS, KvSender
from dsdproto.state.names import KvFormat, block_names
from dsdproto.wire.messages import Done, Error, Fetch, Grant, Held, Part

SENT_TIMER = "state sent"
"""Timer: the data queued for a transfer has been sent."""
TIMEOUT_TIMER = "state late"
"""Timer: check for uploads whose receiver has timed out."""
COOLDOWN_S = 600.0
"""Cooldown in seconds for a holder that sent invalid state (clauses ST-7 and ST-10)."""
TIME_DIVISOR = 4
"""While sessions are active, uploads get the verifier's time divided by this (clause ST-5)."""
MAX_BUDGET_S, MIN_BUDGET_S = 0.05, 0.001
"""Maximum time budget that uploads can accumulate, and the minimum worth waking up for, in seconds."""
BUDGET_TIMER = "state turn"
"""Timer: uploads have time budget again."""


class TransferSession(Protocol):
    """The view of a verifier's session that transfers need."""

    key: Key
    chain: PrefixChain
    cached: int

    @property
    def scope(self) -> bytes: ...  # Its cache domain, or else its own digest.

    @property
    def covered(self) -> int: ...  # Leading positions that need no download.


@dataclass(frozen=True, slots=True)
class Prefix:
    """A token prefix whose KV state the model holds under ``key``."""

    key: Key
    scope: bytes
    """the cache domain or session that may access it (clause ST-14)"""
    tokens: tuple[int, ...]


@dataclass(slots=True)
class _Download:
    """A download of one session's KV state."""

    key: Key
    receiver: KvReceiver
    sources: list[bytes]
    """node ids of the sources not tried yet"""
    node: bytes = b""
    """node id of the current source"""
    since: float | None = None
    """when the first blocks were announced"""
    prefilled: int = 0
    """positions prefilled locally at that time"""
    received: int = 0
    """bytes received since that time"""
    senders: set[bytes] = field(default_factory=set)
    fetches: dict[Key, FetchState] = field(default_factory=dict)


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
class Exchange(Speaker):
    """One verifier's uploads and downloads of KV state. The verifier collects the effects from ``out``."""

    form: KvFormat | None
    """format of the target's KV state; None disables transfers"""
    policy: TransferPolicy = field(default_factory=TransferPolicy)
    counters: StateCounters = field(default_factory=StateCounters)
    links: dict[int, LinkUp] = field(default_factory=dict)
    holder: KvSender = field(default_factory=KvSender)
    shunned: dict[bytes, float] = field(default_factory=dict)
    """end of the cooldown, by node id"""
    _items: dict[Key, dict[bytes, ExportItem]] = field(default_factory=dict)
    """for each upload, the requested blocks that the model may have, by name"""
    _sending: set[Key] = field(default_factory=set)
    """uploads whose queued bytes have not been sent yet"""
    _exporting: Key | None = None
    """the upload for which the model is exporting a block"""
    _budget_s: float = 0.0
    """remaining time budget for uploads while sessions are active, in seconds"""
    _budget_updated_at: float = 0.0
    """time at which the budget was last updated"""
    _downloads: dict[Key, _Download] = field(default_factory=dict)
    """downloads by session"""
    _by_channel: dict[Key, _Download] = field(default_factory=dict)
    """downloads by channel"""
    _next_channel: dict[int, int] = field(default_factory=dict)
    """next channel, by link that this side dialed"""
    _dialing: set[bytes] = field(default_factory=set)
    """node ids of holders that are being dialed"""

    # ------------------------------------------------------------ events

    def up(self, event: LinkUp, now: float) -> None:
        """Handle a new state plane connection."""
        self.links[event.link] = event
        if event.dialer:
            self._dialing.discard(event.peer.node_id)
            self._next_channel[event.link] = 1
            for download in [each for each in self._downloads.values() if each.node == event.peer.node_id]:
                if not download.fetches:
                    self._request_blocks(download, event.link)
            self._close_unused_links()  # The session that needed the connection may have ended.

    def down(self, link: int, now: float) -> None:
        """Handle a lost connection: abort its uploads, and move its downloads to the next source."""
        self.links.pop(link, None)
        self._next_channel.pop(link, None)
        for key in [key for key in self.holder.transfers if key[0] == link]:
            self._forget(key)
        for download in list(self._downloads.values()):
            if any(key[0] == link for key in download.fetches):
                self._next_source(download, now)

    def unreached(self, node: bytes, now: float) -> None:
        """Handle a holder that has no known address or could not be reached."""
        self._dialing.discard(node)
        for download in [each for each in self._downloads.values() if each.node == node and not each.fetches]:
            self._next_source(download, now)

    def _check_share(self, link: int) -> None:
        """Raise PeerError if one peer would use all upload slots, leaving none for others (clause ST-5)."""
        requester = self.links[link].peer.node_id
        if sum([self.links[each].peer.node_id == requester for each, _ in self.holder.transfers]) >= MAX_TRANSFERS - 1:
            raise PeerError(ErrorCode.OVERLOADED, "ST-5", "the requester has too many KV cache transfers in progress")

    def received(self, event: Received, prefixes: Iterable[Prefix], now: float) -> None:
        """Handle a message. ``prefixes``: all that the model has computed. Errors become Refuse effects."""
        key, message = (event.link, event.channel), event.message
        try:
            match message:
                case Fetch():
                    self._check_share(event.link)
                    self.holder.fetch(key, message, now)
                    self._items[key] = self._find(message, prefixes)
                    self.out.append(SetTimer(TIMEOUT_TIMER, now + IDLE_TIMEOUT_S))
                case Grant() if key in self.holder.transfers:
                    self.holder.grant(key, message, now)
                    self._send(key)
                case Held() | Part() if key in self._by_channel:
                    self._receive_blocks(key, message, now)
                case Done() | Error():
                    self._forget(key)
                    self._lose(key, now)
        except PeerError as error:
            self._forget(key)
            self.out.append(Refuse(*key, error))
            if key in self._by_channel:
                self._start_cooldown((self._by_channel[key].node,), now)
                self._lose(key, now)

    def fired(self, key: object, now: float) -> None:
        """Handle a state plane timer."""
        if key == TIMEOUT_TIMER:
            for late in self.holder.late(now):
                self._end(late)
            if self.holder.transfers:
                self.out.append(SetTimer(TIMEOUT_TIMER, now + IDLE_TIMEOUT_S))
        elif isinstance(key, tuple) and key[0] == SENT_TIMER:
            self._sending.discard(key[1])
            self._send(key[1])

    # ------------------------------------------------------------ uploads

    def _find(self, message: Fetch, prefixes: Iterable[Prefix]) -> dict[bytes, ExportItem]:
        """Return where the model holds each requested block, by block name (clause ST-9)."""
        names, found = message.names, dict[bytes, ExportItem]()
        if self.form is None:
            return found
        wanted = {names[at : at + DIGEST_BYTES] for at in range(0, len(names), DIGEST_BYTES)}
        for prefix in prefixes:
            for number, name in enumerate(block_names(self.form, prefix.scope, prefix.tokens)):
                if name in wanted:
                    end = STATE_BLOCK * (number + 1)
                    found[name] = ExportItem(prefix.key, prefix.tokens[:end])
        return found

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
        while (wanted := self.holder.next()) is not None:
            key, name = wanted
            item, transfer = self._items[key].get(name), self.holder.transfers[key]
            if item is not None:
                self._exporting = key
                return item if transfer.announced else replace(item, digest=True)
            if transfer.announced:
                self._end(key)
            else:
                self._send_held(key, transfer.digest(None))
        return None

    def exported(self, found: tuple[bytes, bytes] | None, took: float) -> None:
        """Handle an export result: a block and its digest, or None if the model does not have the block."""
        key, self._exporting, self._budget_s = self._exporting, None, max(-MAX_BUDGET_S, self._budget_s - took)
        transfer = self.holder.transfers.get(key) if key is not None else None
        if key is None or transfer is None:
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
            self.out += [*parts, AfterSent(key[0], (SENT_TIMER, key))]

    def _end(self, key: Key) -> None:
        self._forget(key)
        self.out.append(Send(*key, Done()))

    def _forget(self, key: Key) -> None:
        self.holder.transfers.pop(key, None)
        self._items.pop(key, None)
        self._sending.discard(key)

    # ------------------------------------------------------------ downloads

    def begin(self, session: TransferSession, sources: bytes, now: float, inputs: tuple[int, ...] = ()) -> None:
        """Start downloading a new session's KV state from ``sources``, if that is worthwhile.

        :param inputs: its prefix with image rows in place of placeholders (clause IM-6). Empty means ``session.chain``.
        """
        tokens = (inputs or session.chain.tokens)[:-1]  # the last position belongs to the next score
        if self.form is None or not self.policy.pays(len(tokens) - session.covered):
            return
        names = block_names(self.form, session.scope, tokens)
        nodes = [sources[at : at + NODE_ID_BYTES] for at in range(0, len(sources), NODE_ID_BYTES)]
        size = self.form.block_bytes
        others = size * sum(map(self.wants, self._downloads))
        max_blocks = self.policy.blocks(len(names), size, others)
        if not max_blocks:
            return
        download = _Download(session.key, KvReceiver(names, size, max_blocks, session.covered // STATE_BLOCK), nodes)
        self._downloads[session.key] = download
        self._next_source(download, now)

    def wants(self, key: Key) -> int:
        """Return the number of blocks that a session's download holds or still expects."""
        return self._downloads[key].receiver.wants if key in self._downloads else 0

    def _next_source(self, download: _Download, now: float) -> None:
        """Continue with the next source. If none is left, the blocks already received are still used."""
        self._close_channels(download)
        download.receiver.again()
        download.node, download.since, download.received = b"", None, 0
        while download.sources:
            node = download.sources.pop(0)
            if self.shunned.get(node, now) > now:
                continue
            download.node = node
            link = next((link for link in self._next_channel if self.links[link].peer.node_id == node), None)
            if link is not None:
                self._request_blocks(download, link)
            elif node not in self._dialing:  # one connection for all (clause ST-13)
                self._dialing.add(node)
                self.out.append(Reach(node))
            return
        download.receiver.no_more()
        if not download.receiver.blocks:
            self._downloads.pop(download.key, None)
        self._close_unused_links()

    def _lose(self, channel: Key, now: float) -> None:
        """Handle a download channel that ended before all of its blocks arrived."""
        download = self._by_channel.pop(channel, None)
        if download is not None:
            del download.fetches[channel]
            self._next_source(download, now)

    def _request_blocks(self, download: _Download, link: int) -> None:
        """Ask for the next portion, if anything is missing."""
        portion = download.receiver.next()
        if portion is None:
            return
        key = (link, self._next_channel[link])
        self._next_channel[link] += 2
        download.fetches[key], self._by_channel[key] = portion, download
        self.out.append(Send(*key, portion.ask()))

    def _receive_blocks(self, key: Key, message: Held | Part, now: float) -> None:
        download = self._by_channel[key]
        portion = download.fetches[key]
        if isinstance(message, Held):
            portion.held(message)
            download.receiver.lacks(portion)
            if portion.due:
                download.since = download.since or now
        else:
            download.received += len(message.data)
            for number, block in portion.part(message):
                download.receiver.blocks[number] = block
                download.senders.add(download.node)
            grant = portion.grant()
            if grant is not None:
                self.out.append(Send(*key, grant))
        assert portion.due is not None
        if 2 * len(portion.due) <= len(portion.numbers) and len(download.fetches) < 2:
            self._request_blocks(download, key[0])
        if not portion.due:
            del download.fetches[key], self._by_channel[key]
            self.out.append(Send(*key, Done()))
            if not download.fetches:
                self._next_source(download, now)

    def meet(self, session: TransferSession, now: float) -> tuple[int, Sequence[bytes]]:
        """Return the start position and the downloaded blocks that continue the session's computed prefix. If there are
        none, the prefill continues. A download that is too slow is aborted here.
        """
        download = self._downloads.get(session.key)
        if download is None:
            return 0, ()
        number = session.cached // STATE_BLOCK
        blocks = download.receiver.meet(number)
        computed, fetched = (
            session.cached - download.prefilled,
            STATE_BLOCK * download.received // download.receiver.size,
        )
        if download.since is None:
            download.prefilled = session.cached
        elif self.policy.too_slow(fetched, computed, now - download.since):
            download.sources.clear()
            self._next_source(download, now)
        return STATE_BLOCK * number, blocks

    def computed(self, session: TransferSession) -> None:
        """End the session's download if the computed prefix now covers all of its blocks."""
        download = self._downloads.get(session.key)
        if download is not None and session.cached >= STATE_BLOCK * len(download.receiver.names):
            self.drop(session.key)

    def adopted(self, session: TransferSession, before: int, differs: bool, now: float) -> None:
        """Record an import after position ``before``. ``differs``: the model rejected the blocks as incorrect."""
        download = self._downloads.get(session.key)
        if differs and download is not None:
            self._start_cooldown(download.senders, now)
            download.receiver.blocks.clear()
            download.senders.clear()
            self._next_source(download, now)
        else:
            self.counters.adopted += session.cached - before

    def drop(self, key: Key) -> None:
        """End the download of a session that has ended or needs no more state."""
        download = self._downloads.pop(key, None)
        if download is not None:
            self._close_channels(download)
            self._close_unused_links()

    def _close_unused_links(self) -> None:
        """Close connections to holders that no download is using."""
        in_use = {download.node for download in self._downloads.values()}
        for link in [link for link in self._next_channel if self.links[link].peer.node_id not in in_use]:
            del self._next_channel[link]
            self.out.append(CloseLink(link, "no more state is needed"))

    def _close_channels(self, download: _Download) -> None:
        for key in download.fetches:
            del self._by_channel[key]
            self.out.append(Send(*key, Done()))
        download.fetches.clear()

    def _start_cooldown(self, nodes: Iterable[bytes], now: float) -> None:
        """Put nodes that sent invalid state on cooldown."""
        self.counters.refused += 1
        self.shunned = {node: until for node, until in self.shunned.items() if now < until}
        for node in nodes:
            self.shunned[node] = now + COOLDOWN_S
