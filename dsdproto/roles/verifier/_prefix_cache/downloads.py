"""The peer tier: KV cache transfers between verifiers, over the protocol's state plane (SPEC.md, 14.4 to 14.6).

A verifier downloads blocks of a prefix, last block first, from one that holds them::

    receiver: ASSIGN, sources --> DIALING --LinkUp--> REQUESTING --HELD--> RECEIVING --prefill reaches them--> (none)
                                     |                    |                    |
                                     +--------------------+--------------------+--- fails: the next source, or none
    sender:   FETCH --> digests --> HELD --> PART ... --> DONE

Nothing blocks on a transfer. The receiver prefills from the start of the prefix in the meantime, until it meets the
downloaded blocks. It requests blocks by content-derived name, in batches with one channel each. HELD lists the digests
of those that the sender has, PART carries their bytes, and GRANT extends the flow control window.

A prefix that exceeds the buffer is downloaded in *windows*, one after the other. If the model has checkpoints, the
receiver first fetches one, and the window ends there (clause CP-2).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

from dsdproto.effects import CloseLink, Key, LinkUp, Reach, Received, Refuse, Send
from dsdproto.errors import PeerError
from dsdproto.prefix import PrefixChain
from dsdproto.registry import MAX_BLOCKS, NODE_ID_BYTES, STATE_BLOCK, Feature
from dsdproto.roles.verifier._prefix_cache.uploads import (
    Prefix,
    Uploads,
)
from dsdproto.state._disk import checkpoint_order
from dsdproto.state._receiver import FetchState, KvReceiver
from dsdproto.state._sender import IDLE_TIMEOUT_S
from dsdproto.state.names import block_names
from dsdproto.wire.messages import Done, Error, Fetch, Grant, Held, Part

COOLDOWN_S = 600.0
"""Cooldown in seconds for a holder that sent invalid state (clauses ST-7 and ST-10)."""
FAST_RATIO = 4
"""Speed of a download, relative to the prefill, at which the prefill hardly contributes."""


class TransferSession(Protocol):
    """The view of a verifier's session that transfers need."""

    key: Key
    chain: PrefixChain
    cached: int

    @property
    def scope(self) -> bytes: ...  # Its cache domain, or else its own digest.

    @property
    def covered(self) -> int: ...  # Leading positions that need no download.


@dataclass(slots=True)
class _Download:
    """A download of one window of a session's KV state."""

    key: Key
    receiver: KvReceiver
    sources: list[bytes]
    """node ids of the sources not tried yet"""
    names: tuple[bytes, ...]
    """of all blocks of the prefix"""
    heard: float
    """when the current source was chosen, or last sent something"""
    checkpoint: bytes = b""
    """of the window's last block"""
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

    @property
    def continues(self) -> bool:
        """Whether the prefix goes on after this window."""
        return len(self.receiver.names) < len(self.names)


@dataclass(slots=True)
class Exchange(Uploads):
    """One verifier's uploads and downloads of KV state. The verifier collects the effects from ``out``."""

    shunned: dict[bytes, float] = field(default_factory=dict)
    """end of the cooldown, by node id"""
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
                    self._request(download, event.link, now)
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

    def received(self, event: Received, prefixes: Iterable[Prefix], now: float) -> None:
        """Handle a message. ``prefixes``: all that the model has computed. Errors become Refuse effects."""
        key, message = (event.link, event.channel), event.message
        try:
            match message:
                case Fetch():
                    self._begin_upload(key, message, prefixes, now)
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
        self._begin_window(session, names, nodes, now)

    def _begin_window(self, session: TransferSession, names: tuple[bytes, ...], nodes: list[bytes], now: float) -> None:
        assert self.form is not None
        size, front = self.form.block_bytes, session.covered // STATE_BLOCK
        others = sum([size * self.wants(key) + self.form.checkpoint_bytes for key in self._downloads])
        if max_blocks := self.policy.blocks(len(names) - front, size, others):
            receiver = KvReceiver(names[: front + max_blocks], size, max_blocks, front)
            download = self._downloads[session.key] = _Download(session.key, receiver, nodes, names, now)
            self._next_source(download, now)

    def wants(self, key: Key) -> int:
        """Return the number of blocks that a session's download holds or still expects."""
        return self._downloads[key].receiver.wants if key in self._downloads else 0

    def _next_source(self, download: _Download, now: float) -> None:
        """Continue with the next source. If none is left, the blocks already received are still used."""
        self._close_channels(download)
        download.receiver.again()
        download.node, download.since, download.received = b"", None, 0
        while download.sources and not download.receiver.complete:
            node = download.sources.pop(0)
            if self.shunned.get(node, now) > now:
                continue
            download.node = node
            download.heard = now
            link = next((link for link in self._next_channel if self.links[link].peer.node_id == node), None)
            if link is not None:
                self._request(download, link, now)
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

    def _request(self, download: _Download, link: int, now: float) -> None:
        """Send a source the first request: for a checkpoint if one is needed, and otherwise for blocks."""
        assert self.form is not None
        if download.checkpoint or not self.form.checkpoint_bytes:
            self._fetch(download, link, download.receiver.next())
            return
        front = download.receiver.front
        order = checkpoint_order(len(download.names) - front, min(download.receiver.most, MAX_BLOCKS))
        numbers = tuple([front + offset for offset in order[:MAX_BLOCKS]])
        if numbers and Feature.CHECKPOINTS in self.links[link].features:
            names = tuple([download.names[number] for number in numbers])
            self._fetch(download, link, FetchState(names, numbers, self.form.checkpoint_bytes, checkpoint=True))
        else:
            self._next_source(download, now)

    def _fetch(self, download: _Download, link: int, portion: FetchState | None) -> None:
        if portion is None:
            return
        key = (link, self._next_channel[link])
        self._next_channel[link] += 2
        download.fetches[key], self._by_channel[key] = portion, download
        self.out.append(Send(*key, portion.ask()))

    def _receive_blocks(self, key: Key, message: Held | Part, now: float) -> None:
        download = self._by_channel[key]
        download.heard = now
        portion = download.fetches[key]
        if isinstance(message, Held):
            portion.held(message)
            download.receiver.lacks(portion)
            if portion.due:
                download.since = download.since or now
        else:
            download.received += len(message.data)
            for number, block in portion.part(message):
                if portion.checkpoint:
                    download.checkpoint = block
                    download.receiver = replace(download.receiver, names=download.names[: number + 1])
                else:
                    download.receiver.blocks[number] = block
                download.senders.add(download.node)
            grant = portion.grant()
            if grant is not None:
                self.out.append(Send(*key, grant))
        assert portion.due is not None
        # Overlap the batches, so that the holder prepares the next while this one is on the wire.
        ready = download.checkpoint if portion.checkpoint else len(portion.due) <= max(1, len(portion.numbers) // 2)
        if ready and len(download.fetches) < 2:
            self._fetch(download, key[0], download.receiver.next())
        if not portion.due:
            del download.fetches[key], self._by_channel[key]
            self.out.append(Send(*key, Done()))
            if not download.fetches:
                self._next_source(download, now)

    def meet(self, session: TransferSession, now: float) -> tuple[int, Sequence[bytes]]:
        """Return the start position and the downloaded blocks that continue the session's computed prefix. If there are
        none, the prefill continues. A silent source is skipped here, and a slow download aborted.
        """
        download = self._downloads.get(session.key)
        if download is None:
            return 0, ()
        number = session.cached // STATE_BLOCK
        download.receiver.front = number
        # Blocks without the checkpoint at their end are useless.
        blocks = download.receiver.meet(number) if download.receiver.complete or not download.checkpoint else ()
        computed, fetched = (
            session.cached - download.prefilled,
            STATE_BLOCK * download.received // download.receiver.size,
        )
        if download.since is None:
            download.prefilled = session.cached
        if blocks:
            return STATE_BLOCK * number, blocks
        if download.node and now >= download.heard + IDLE_TIMEOUT_S:
            self._next_source(download, now)
        elif download.since is not None and self.policy.too_slow(fetched, computed, now - download.since):
            download.sources.clear()
            self._next_source(download, now)
        return STATE_BLOCK * number, ()

    def checkpoint(self, key: Key) -> bytes:
        """Return the checkpoint that belongs to the blocks from :meth:`meet`, if the model needs one."""
        return self._downloads[key].checkpoint if key in self._downloads else b""

    def is_imminent(self, session: TransferSession, now: float) -> bool:
        """Return whether a source was asked just now, or sends much faster than the model computes."""
        download = self._downloads.get(session.key)
        if download is None or not download.node:
            return False
        if download.since is None or now < download.since + self.policy.patience:
            return now < download.heard + self.policy.patience
        fetched = STATE_BLOCK * download.received // download.receiver.size
        return fetched >= FAST_RATIO * (session.cached - download.prefilled)

    def computed(self, session: TransferSession, now: float | None = None) -> None:
        """End the session's download if it has nothing more to give. With ``now``, go on to the next window."""
        download = self._downloads.get(session.key)
        if download is None:
            return
        reached = session.cached >= STATE_BLOCK * len(download.receiver.names)
        if reached and download.continues and now is not None:
            nodes = [*sorted(download.senders), download.node, *download.sources]
            self._restart(session, [node for node in dict.fromkeys(nodes) if node], now)
        elif reached or not (download.node or download.receiver.blocks):
            self.drop(session.key)

    def _restart(self, session: TransferSession, nodes: list[bytes], now: float) -> None:
        """Replace a download by one that starts at the session's computed prefix, on the same connections."""
        download = self._downloads.pop(session.key)
        self._close_channels(download)
        self._begin_window(session, download.names, nodes, now)
        self._close_unused_links()

    def adopted(self, session: TransferSession, before: int, differs: bool, now: float) -> None:
        """Record an import after position ``before``. ``differs``: the model rejected the blocks as incorrect."""
        download = self._downloads.get(session.key)
        if differs and download is not None:
            self._start_cooldown(download.senders, now)
            self._restart(session, download.sources, now)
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
        in_use = in_use.union(*[download.senders for download in self._downloads.values() if download.continues])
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
