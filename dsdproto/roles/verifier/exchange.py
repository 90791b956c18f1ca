"""A verifier's state plane: what it gives to others, and what it takes for its own sessions (SPEC.md, 14.4 to 14.6).

::

    taker:   ASSIGN, sources --> DIALING --LinkUp--> ASKING --HELD--> TAKING --blocks meet the front--> (none)
                                    |                  |                 |
                                    +------------------+-----------------+--- fails: the next source, or none
    holder:  FETCH --> digests --> HELD --> PART ... --> DONE

Nothing waits for any of this: the verifier computes the prefix from the front meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

from dsdproto.effects import AfterSent, CloseLink, Key, LinkUp, Reach, Received, Refuse, Send, SetTimer, Speaker
from dsdproto.errors import PeerError
from dsdproto.policy.transfer import Transferring
from dsdproto.prefix import PrefixChain
from dsdproto.registry import DIGEST_BYTES, NODE_ID_BYTES, STATE_BLOCK, ErrorCode
from dsdproto.roles.work import ExportItem
from dsdproto.state.holder import IDLE, Holder
from dsdproto.state.holder import MOST as MAX_TRANSFERS
from dsdproto.state.names import Form, block_names
from dsdproto.state.taker import Portion, Taker
from dsdproto.wire.messages import Done, Error, Fetch, Grant, Held, Part

SENT = "state sent"
"""Timer: what was queued for a transfer has left."""
LATE = "state late"
"""Timer: a taker may have said nothing for too long."""
SHUNNED = 600.0
"""Seconds for which a holder of wrong state is not asked again (clauses ST-7 and ST-10)."""
SHARE = 4
"""While sessions are served, transfers to others get one part in so many of the time (clause ST-5)."""
SAVED, STEP = 0.05, 0.001
"""Seconds of it that they may save up, and that are worth waking up for."""
TURN = "state turn"
"""Timer: transfers may have some of the verifier's time again."""


class Computing(Protocol):
    """A verifier's session, as far as this plane goes."""

    key: Key
    chain: PrefixChain
    cached: int

    @property
    def scope(self) -> bytes: ...

    @property
    def covered(self) -> int: ...


@dataclass(frozen=True, slots=True)
class Prefix:
    """What the model has computed under a key."""

    key: Key
    scope: bytes
    """whose it is (clause ST-14)"""
    tokens: tuple[int, ...]


@dataclass(slots=True)
class _Taking:
    """The state of one session that is on its way."""

    key: Key
    taker: Taker
    sources: list[bytes]
    """node ids that are still to be asked"""
    node: bytes = b""
    """who is asked"""
    since: float | None = None
    """when the first blocks were announced"""
    front: int = 0
    """positions that were computed then"""
    received: int = 0
    """bytes that have come since"""
    senders: set[bytes] = field(default_factory=set)
    portions: dict[Key, Portion] = field(default_factory=dict)


@dataclass(slots=True)
class StateCounters:
    """For status and benchmarks."""

    adopted: int = 0
    """positions that were fetched instead of computed"""
    given: int = 0
    """bytes that others got"""
    refused: int = 0
    """times that state was not what it should be"""


@dataclass(slots=True)
class Exchange(Speaker):
    """Both sides of the plane, for one verifier, which takes from ``out`` what is to be done."""

    form: Form | None
    """of this target's state; None: it stays here"""
    policy: Transferring = field(default_factory=Transferring)
    counters: StateCounters = field(default_factory=StateCounters)
    links: dict[int, LinkUp] = field(default_factory=dict)
    holder: Holder = field(default_factory=Holder)
    shunned: dict[bytes, float] = field(default_factory=dict)
    """node ids, and until when they are not asked"""
    _items: dict[Key, dict[bytes, ExportItem]] = field(default_factory=dict)
    """by transfer, what of the names that were asked for the model may have"""
    _sending: set[Key] = field(default_factory=set)
    """transfers whose last bytes have not left yet"""
    _asked: Key | None = None
    """the transfer for which the model is at work"""
    _may: float = 0.0
    """seconds that transfers may take while sessions are served"""
    _seen: float = 0.0
    """when that was counted last"""
    _takings: dict[Key, _Taking] = field(default_factory=dict)
    """by session"""
    _portions: dict[Key, _Taking] = field(default_factory=dict)
    """by channel"""
    _numbers: dict[int, int] = field(default_factory=dict)
    """next channel, by link that this side dialed"""
    _reaching: set[bytes] = field(default_factory=set)
    """node ids of holders that are being dialed"""

    # ------------------------------------------------------------ events of the plane

    def up(self, event: LinkUp, now: float) -> None:
        """A connection of this plane came up."""
        self.links[event.link] = event
        if event.dialer:
            self._reaching.discard(event.peer.node_id)
            self._numbers[event.link] = 1
            for taking in [each for each in self._takings.values() if each.node == event.peer.node_id]:
                if not taking.portions:
                    self._ask(taking, event.link)
            self._tidy()  # perhaps whoever needed it is gone

    def down(self, link: int, now: float) -> None:
        """It is gone, with all that was under way."""
        self.links.pop(link, None)
        self._numbers.pop(link, None)
        for key in [key for key in self.holder.transfers if key[0] == link]:
            self._forget(key)
        for taking in list(self._takings.values()):
            if any(key[0] == link for key in taking.portions):
                self._next_source(taking, now)

    def unreached(self, node: bytes, now: float) -> None:
        """A holder has no address that is known here, or does not answer there."""
        self._reaching.discard(node)
        for taking in [each for each in self._takings.values() if each.node == node and not each.portions]:
            self._next_source(taking, now)

    def _check_share(self, link: int) -> None:
        """Keep the last transfer for other verifiers (clause ST-5)."""
        taker = self.links[link].peer.node_id
        if sum([self.links[each].peer.node_id == taker for each, _ in self.holder.transfers]) >= MAX_TRANSFERS - 1:
            raise PeerError(ErrorCode.OVERLOADED, "ST-5", "this verifier has its share of the transfers of state")

    def received(self, event: Received, prefixes: Iterable[Prefix], now: float) -> None:
        """Take a message; ``prefixes``: what the model has computed. Refuses by effect."""
        key, message = (event.link, event.channel), event.message
        try:
            match message:
                case Fetch():
                    self._check_share(event.link)
                    self.holder.fetch(key, message, now)
                    self._items[key] = self._find(message, prefixes)
                    self.out.append(SetTimer(LATE, now + IDLE))
                case Grant() if key in self.holder.transfers:
                    self.holder.grant(key, message, now)
                    self._send(key)
                case Held() | Part() if key in self._portions:
                    self._take(key, message, now)
                case Done() | Error():
                    self._forget(key)
                    self._lose(key, now)
        except PeerError as error:
            self._forget(key)
            self.out.append(Refuse(*key, error))
            if key in self._portions:
                self._shun((self._portions[key].node,), now)
                self._lose(key, now)

    def fired(self, key: object, now: float) -> None:
        """A timer of this plane."""
        if key == LATE:
            for late in self.holder.late(now):
                self._end(late)
            if self.holder.transfers:
                self.out.append(SetTimer(LATE, now + IDLE))
        elif isinstance(key, tuple) and key[0] == SENT:
            self._sending.discard(key[1])
            self._send(key[1])

    # ------------------------------------------------------------ what others get

    def _find(self, message: Fetch, prefixes: Iterable[Prefix]) -> dict[bytes, ExportItem]:
        """Where the model has what is asked for, by name (clause ST-9)."""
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
        """What the model is to be asked for now, if it is the turn of transfers. ``busy``: sessions are waited for."""
        self._may, self._seen = min(SAVED, self._may + (now - self._seen) / SHARE), now
        if self._asked is not None:
            return None
        if busy and self._may <= 0:
            self.out.append(SetTimer(TURN, now + SHARE * (STEP - self._may)))
            return None
        while (wanted := self.holder.next()) is not None:
            key, name = wanted
            item, transfer = self._items[key].get(name), self.holder.transfers[key]
            if item is not None:
                self._asked = key
                return item if transfer.announced else replace(item, digest=True)
            if transfer.announced:
                self._end(key)
            else:
                self._say(key, transfer.digest(None))
        return None

    def exported(self, found: tuple[bytes, bytes] | None, took: float) -> None:
        """The model's answer: a block and its digest; None: it has not, or no longer."""
        key, self._asked, self._may = self._asked, None, max(-SAVED, self._may - took)
        transfer = self.holder.transfers.get(key) if key is not None else None
        if key is None or transfer is None:
            return
        if not transfer.announced:
            data, digest = found or (b"", None)
            self._say(key, transfer.digest(digest, data))
        elif found is None:
            self._end(key)
        else:
            transfer.block(found[0])
            self._send(key)

    def _say(self, key: Key, held: Held | None) -> None:
        if held is not None:
            self.out.append(Send(*key, held))
            self._send(key)

    def _send(self, key: Key) -> None:
        """Queue a piece, unless the last one is still on its way out."""
        transfer = self.holder.transfers.get(key)
        if transfer is None or key in self._sending:
            return
        before = transfer.sent
        parts = [Send(*key, part) for part in transfer.parts()]
        self.counters.given += transfer.sent - before
        if parts:
            self._sending.add(key)
            self.out += [*parts, AfterSent(key[0], (SENT, key))]

    def _end(self, key: Key) -> None:
        self._forget(key)
        self.out.append(Send(*key, Done()))

    def _forget(self, key: Key) -> None:
        self.holder.transfers.pop(key, None)
        self._items.pop(key, None)
        self._sending.discard(key)

    # ------------------------------------------------------------ what it gets

    def begin(self, session: Computing, sources: bytes, now: float) -> None:
        """A session came whose state others may have."""
        tokens = session.chain.tokens[:-1]  # the last position belongs to the next score
        if self.form is None or not self.policy.pays(len(tokens) - session.covered):
            return
        names = block_names(self.form, session.scope, tokens)
        nodes = [sources[at : at + NODE_ID_BYTES] for at in range(0, len(sources), NODE_ID_BYTES)]
        size = self.form.block_bytes
        others = size * sum(map(self.wants, self._takings))
        most = self.policy.blocks(len(names), size, others)
        if not most:
            return
        taking = _Taking(session.key, Taker(names, size, most, session.covered // STATE_BLOCK), nodes)
        self._takings[session.key] = taking
        self._next_source(taking, now)

    def wants(self, key: Key) -> int:
        """Blocks of a session that others are to give."""
        return self._takings[key].taker.wants if key in self._takings else 0

    def _next_source(self, taking: _Taking, now: float) -> None:
        """Ask the next of those who may have it; there is none: what has come is still of use."""
        self._hang_up(taking)
        taking.taker.again()
        taking.node, taking.since, taking.received = b"", None, 0
        while taking.sources:
            node = taking.sources.pop(0)
            if self.shunned.get(node, now) > now:
                continue
            taking.node = node
            link = next((link for link in self._numbers if self.links[link].peer.node_id == node), None)
            if link is not None:
                self._ask(taking, link)
            elif node not in self._reaching:  # one connection for all (clause ST-13)
                self._reaching.add(node)
                self.out.append(Reach(node))
            return
        taking.taker.no_more()
        if not taking.taker.blocks:
            self._takings.pop(taking.key, None)
        self._tidy()

    def _lose(self, channel: Key, now: float) -> None:
        """A channel of this side ended before its blocks had come."""
        taking = self._portions.pop(channel, None)
        if taking is not None:
            del taking.portions[channel]
            self._next_source(taking, now)

    def _ask(self, taking: _Taking, link: int) -> None:
        """Ask for the next portion, if anything is missing."""
        portion = taking.taker.next()
        if portion is None:
            return
        key = (link, self._numbers[link])
        self._numbers[link] += 2
        taking.portions[key], self._portions[key] = portion, taking
        self.out.append(Send(*key, portion.ask()))

    def _take(self, key: Key, message: Held | Part, now: float) -> None:
        taking = self._portions[key]
        portion = taking.portions[key]
        if isinstance(message, Held):
            portion.held(message)
            taking.taker.lacks(portion)
            if portion.due:
                taking.since = taking.since or now
        else:
            taking.received += len(message.data)
            for number, block in portion.part(message):
                taking.taker.blocks[number] = block
                taking.senders.add(taking.node)
            grant = portion.grant()
            if grant is not None:
                self.out.append(Send(*key, grant))
        assert portion.due is not None
        if 2 * len(portion.due) <= len(portion.numbers) and len(taking.portions) < 2:
            self._ask(taking, key[0])
        if not portion.due:
            del taking.portions[key], self._portions[key]
            self.out.append(Send(*key, Done()))
            if not taking.portions:
                self._next_source(taking, now)

    def meet(self, session: Computing, now: float) -> tuple[int, Sequence[bytes]]:
        """Blocks that can be put behind what is computed of a session, and the position of the first; none: go on
        computing. A transfer that is of no more use ends here.
        """
        taking = self._takings.get(session.key)
        if taking is None:
            return 0, ()
        number = session.cached // STATE_BLOCK
        blocks = taking.taker.meet(number)
        computed, fetched = session.cached - taking.front, STATE_BLOCK * taking.received // taking.taker.size
        if taking.since is None:
            taking.front = session.cached
        elif self.policy.too_slow(fetched, computed, now - taking.since):
            taking.sources.clear()
            self._next_source(taking, now)
        return STATE_BLOCK * number, blocks

    def computed(self, session: Computing) -> None:
        """More of a session is computed: nothing more may be needed of others."""
        taking = self._takings.get(session.key)
        if taking is not None and session.cached >= STATE_BLOCK * len(taking.taker.names):
            self.drop(session.key)

    def adopted(self, session: Computing, before: int, differs: bool, now: float) -> None:
        """Blocks were put behind ``before`` positions, or dropped, as they are not what this target computes."""
        taking = self._takings.get(session.key)
        if differs and taking is not None:
            self._shun(taking.senders, now)
            taking.taker.blocks.clear()
            taking.senders.clear()
            self._next_source(taking, now)
        else:
            self.counters.adopted += session.cached - before

    def drop(self, key: Key) -> None:
        """A session is over, or has all that it needs."""
        taking = self._takings.pop(key, None)
        if taking is not None:
            self._hang_up(taking)
            self._tidy()

    def _tidy(self) -> None:
        """Close connections to holders that nothing is asked of any more."""
        asked = {taking.node for taking in self._takings.values()}
        for link in [link for link in self._numbers if self.links[link].peer.node_id not in asked]:
            del self._numbers[link]
            self.out.append(CloseLink(link, "no more state is needed"))

    def _hang_up(self, taking: _Taking) -> None:
        for key in taking.portions:
            del self._portions[key]
            self.out.append(Send(*key, Done()))
        taking.portions.clear()

    def _shun(self, nodes: Iterable[bytes], now: float) -> None:
        """They gave wrong state."""
        self.counters.refused += 1
        self.shunned = {node: until for node, until in self.shunned.items() if now < until}
        for node in nodes:
            self.shunned[node] = now + SHUNNED

