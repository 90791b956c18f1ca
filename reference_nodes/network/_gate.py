"""Who comes to an open port, before he has proved anything: by which way, what for, and what he may cost.

One port takes links and joins, directly and inside a WebSocket, and guests. The first bytes tell which. Strangers try
such a port all day, so the gate bounds their connections, their failed handshakes, and the lines of log about them.
"""

from __future__ import annotations

import ipaddress
import logging
import math
import re
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TypeVar

import trio

from dsdproto.registry import ALPN, ALPN_JOIN
from reference_nodes.addresses import address_text
from reference_nodes.errors import NodeError
from reference_nodes.network.connect_errors import AWAY, NotTls, TimedOut, explain
from reference_nodes.network.tls import CONNECT_SECONDS, websockets
from reference_nodes.network.transport import CountingStream, peer_name

T = TypeVar("T")
Stay = Callable[[], Awaitable[None]]
Guests = Callable[[trio.SocketStream, bytes, str], Awaitable[Stay | None]]
"""(connection, head of its HTTP request, address) -> what serves it from there on; None: it is no guest's"""

HANDSHAKE, HEADER = 0x16, 5
"""The first byte of TLS, and the bytes before the content of a record."""
ALIVE = b"GET /dsdp/alive "
"""Of probes and load balancers: the kernel accepts a mere connection also for a node that hangs."""
METHODS = (b"GET ", b"HEAD ", b"POST ", b"DELETE ")
"""With which guests' browsers begin."""
LONGEST_HEAD = 1 << 16
"""Bytes of a request's head that are waited for; what is longer, its reader refuses."""
FAILURES = (64, 1.0)
"""Failed handshakes and joins of one address: at once, and each second after that."""
ALL_FAILURES = (512, 32.0)
"""The same of all addresses together from which nobody has got in yet."""
REMEMBERED = 1024
"""Addresses."""
SAY_EVERY = 60.0
"""Seconds."""


@dataclass(frozen=True, slots=True)
class Arrival:
    """A connection whose TLS handshake is still to be done."""

    stream: CountingStream
    address: str
    """HOST:PORT; through a WebSocket, ``ws://HOST:PORT`` with the host that the proxy has seen"""
    joins: bool
    """it asks to join, not for a link"""


@dataclass(slots=True, eq=False)
class _Visit:
    source: str
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


@dataclass(slots=True)
class _Budget:
    """A token bucket, kept as the time at which it is full again."""

    burst: int
    rate: float
    full: float = -math.inf

    @property
    def spent(self) -> bool:
        return (self.full - trio.current_time()) * self.rate > self.burst - 1

    def spend(self) -> None:
        self.full = max(self.full, trio.current_time()) + 1 / self.rate


class Gate:
    """:param most: visitors at one time.
    :param log: gets a line a minute at most, of each level.
    :param usual: errors that are no reason for a warning at this port.
    :param guests: None: this port has none.
    """

    def __init__(
        self, most: int, log: logging.Logger, usual: tuple[type[NodeError], ...] = (), guests: Guests | None = None
    ) -> None:
        self._most, self._log, self._usual, self._guests = most, log, usual, guests
        self._visits: list[_Visit] = []
        self._budgets: dict[str, _Budget] = {}
        self._all = _Budget(*ALL_FAILURES)
        self._friends: dict[str, bool] = {}
        self._said: dict[int, tuple[float, int]] = {}
        """by level: when the next line may be written, and how many were left out"""

    async def receive(self, transport: trio.SocketStream, meet: Callable[[Arrival], Awaitable[T]]) -> T | None:
        """What ``meet`` makes of a connection. With None, also after a NodeError, the connection is closed."""
        where = peer_name(transport)
        visit, met, arrival = _Visit(source_of(where)), None, None
        try:
            if self._make_room(visit):
                with visit.scope:
                    if isinstance(arrival := await _arrive(transport, where, self._guests), Arrival):
                        visit.source = source_of(arrival.address)
                        met = await self._meet(visit.source, arrival, meet)
            if callable(arrival) and not visit.scope.cancel_called:
                self._visits.remove(visit)  # Guests have bounds of their own, and take no member's place.
                await arrival()
        except NodeError as error:
            self._say(visit.source, str(error), error.code not in AWAY and not isinstance(error, self._usual))
        except Exception as error:  # A stranger ends his own connection at most, also where he finds a bug.
            self._say(visit.source, f"a bug of this node: {error!r}")
        finally:
            with suppress(ValueError):
                self._visits.remove(visit)
            if met is None:
                await trio.aclose_forcefully(transport)
        return met

    def _make_room(self, visit: _Visit) -> bool:
        """Where all places are taken, the address that holds most of them gives up its oldest."""
        if len(self._visits) >= self._most:
            held = Counter(each.source for each in self._visits)
            ((hog, count),) = held.most_common(1)
            if count <= held[visit.source]:
                self._say(visit.source, f"{self._most} handshakes at one time are the most of a node.")
                return False
            oldest = next(each for each in self._visits if each.source == hog)
            self._visits.remove(oldest)
            oldest.scope.cancel()
        self._visits.append(visit)
        return True

    async def _meet(self, source: str, arrival: Arrival, meet: Callable[[Arrival], Awaitable[T]]) -> T:
        own = _recent(self._budgets, source, self._budgets.get(source) or _Budget(*FAILURES))
        budgets = [own] if source in self._friends else [own, self._all]
        if any(budget.spent for budget in budgets):
            raise NodeError("too many handshakes have failed just now.")
        try:
            met = await meet(arrival)
        except BaseException:
            for budget in budgets:
                budget.spend()
            raise
        self._budgets.pop(source, None)
        _recent(self._friends, source, True)
        return met

    def _say(self, source: str, text: str, loud: bool = True) -> None:
        level = logging.WARNING if loud else logging.INFO
        due, left_out = self._said.get(level, (-math.inf, 0))
        if trio.current_time() < due:
            self._said[level] = due, left_out + 1
            return
        self._said[level] = trio.current_time() + SAY_EVERY, 0
        more = f" ({left_out} more were refused since the last such line)" if left_out else ""
        self._log.log(level, "refused a connection from %s: %s%s", source, text, more)


def _recent(table: dict[str, T], key: str, value: T) -> T:
    """Put it in as the newest, and forget the oldest of too many."""
    table.pop(key, None)
    table[key] = value
    if len(table) > REMEMBERED:
        del table[next(iter(table))]
    return value


def _ip(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    with suppress(ValueError):
        ip = ipaddress.ip_address(text.partition("%")[0])
        return getattr(ip, "ipv4_mapped", None) or ip
    return None


def _host(address: str) -> str:
    return address.removeprefix("ws://").rpartition(":")[0].strip("[]")


def _forwarded_ip(entry: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an entry of X-Forwarded-For. Some proxies, such as Azure's Application Gateway, append a port."""
    return _ip(entry.strip("[]")) or _ip(_host(entry))


def source_of(address: str) -> str:
    """Who is behind an address. In IPv6 one machine has a whole network."""
    ip = _ip(_host(address))
    if ip is None or ip.version == 4 or ip.is_loopback:
        return str(ip or address)
    return str(ipaddress.ip_network((ip, 64), strict=False))


async def _arrive(transport: trio.SocketStream, where: str, guests: Guests | None) -> Arrival | Stay | None:
    """None: it hung up without a word, as probes do. Raises ConnectError."""
    stream = CountingStream(transport)
    try:
        with trio.fail_after(CONNECT_SECONDS):
            if not (begun := await stream.receive_some()):
                return None
            if begun.startswith(ALIVE):
                await transport.send_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
                return None
            if guests is not None and any(method.startswith(begun[: len(method)]) for method in METHODS):
                begun = await _head(stream, begun)
                if (stay := await guests(transport, begun, where)) is not None:
                    return stay
            if begun[:1] == b"G":
                tunnel, passed = await websockets().accept(transport, begun, where)
                # Only a proxy of one's own is believed, and that is not out on the internet.
                proxy, visitor = _ip(_host(where)), _forwarded_ip(passed)
                host = visitor if visitor and proxy and not proxy.is_global else _host(where)
                where = address_text(f"ws://{host}", where.rpartition(":")[2])
                stream, begun = CountingStream(tunnel), b""
            stream.unread = record = await _first_record(stream, begun, where)
    except trio.TooSlowError:
        raise TimedOut(f"{where} did not begin a TLS handshake within {CONNECT_SECONDS:g} s.") from None
    except (trio.BrokenResourceError, trio.ClosedResourceError) as fault:
        if stream.count.received == 0:
            return None
        raise explain(where, fault) from fault
    # The two have different certificates, and Python's TLS cannot choose by the protocols of a ClientHello. This
    # look only picks the settings: the handshake checks the protocol.
    return Arrival(stream, where, _offers(record, ALPN_JOIN) and not _offers(record, ALPN))


async def _head(stream: CountingStream, read: bytes) -> bytes:
    """At least the head of an HTTP request, or as much as came of it."""
    while not re.search(rb"\n\r?\n", read) and len(read) < LONGEST_HEAD and (more := await stream.receive_some()):
        read += more
    return read


async def _first_record(stream: CountingStream, read: bytes, where: str) -> bytes:
    """At least the first record of TLS."""
    while len(read) < HEADER + int.from_bytes(read[3:HEADER]):
        if read and read[0] != HANDSHAKE:
            break
        if not (more := await stream.receive_some()):
            raise trio.BrokenResourceError
        read += more
    if read[0] != HANDSHAKE:
        raise NotTls(f"{where} does not speak TLS.")
    return read


def _offers(record: bytes, protocol: str) -> bool:
    return bytes([len(protocol)]) + protocol.encode() in record
