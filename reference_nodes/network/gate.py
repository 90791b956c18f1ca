"""Classify and rate-limit unauthenticated connections.

One port accepts links and join requests, directly or inside a WebSocket, and guests (browsers without a certificate).
The first bytes identify which. A public port is scanned constantly, so the gate limits concurrent handshakes, failed
handshakes, and log lines about them.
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

import trio

from dsdproto.errors import NodeError
from dsdproto.registry import ALPN, ALPN_JOIN
from reference_nodes.addresses import address_text
from reference_nodes.network.connect_errors import AWAY, NotTls, TimedOut, explain
from reference_nodes.network.tls import CONNECT_SECONDS, websockets
from reference_nodes.network.transport import CountingStream, peer_name

GuestHandler = Callable[[], Awaitable[None]]
Guests = Callable[[trio.SocketStream, bytes, str], Awaitable[GuestHandler | None]]
"""(connection, HTTP request head, address) -> the handler for the connection, or None if it is not a guest's"""

HANDSHAKE, HEADER = 0x16, 5
"""The first byte of a TLS handshake, and the length of a TLS record header."""
ALIVE = b"GET /dsdp/alive "
"""Liveness request for probes and load balancers. A TCP check is not enough: it succeeds even if the node hangs."""
METHODS = (b"GET ", b"HEAD ", b"POST ", b"DELETE ")
"""Prefixes of the HTTP requests that guests' browsers send."""
MAX_HEAD_BYTES = 1 << 16
"""Maximum bytes to read of an HTTP request head. The request's handler rejects a longer one."""
FAILURE_LIMIT = (64, 1.0)
"""Rate limit on failed handshakes and joins per address: (burst, refill per second)."""
GLOBAL_FAILURE_LIMIT = (512, 32.0)
"""The same limit, shared by all addresses that have not yet completed a handshake."""
MAX_TRACKED_ADDRESSES = 1024
"""Maximum number of addresses in each per-address table."""
LOG_INTERVAL_S = 60.0
"""Minimum seconds between log lines of one level."""


@dataclass(frozen=True, slots=True)
class Arrival:
    """An accepted connection, before its TLS handshake."""

    stream: CountingStream
    address: str
    """HOST:PORT; for a WebSocket, ``ws://HOST:PORT`` with the client host that the proxy reported"""
    joins: bool
    """whether the peer requests a join rather than a link"""


@dataclass(slots=True, eq=False)
class _PendingHandshake:
    source: str
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


@dataclass(slots=True)
class _TokenBucket:
    """A token bucket, stored as the time at which it is full again."""

    burst: int
    rate: float
    full: float = -math.inf

    @property
    def spent(self) -> bool:
        return (self.full - trio.current_time()) * self.rate > self.burst - 1

    def spend(self) -> None:
        self.full = max(self.full, trio.current_time()) + 1 / self.rate


class Gate:
    """Admission control for the unauthenticated connections of one port.

    :param most: maximum number of concurrent handshakes.
    :param log: receives at most one line per minute at each level.
    :param usual: errors that are expected at this port, and are not logged as warnings.
    :param guests: the handler for guests, or None if this port has none.
    """

    def __init__(
        self, most: int, log: logging.Logger, usual: tuple[type[NodeError], ...] = (), guests: Guests | None = None
    ) -> None:
        self._max_pending, self._log, self._expected_errors, self._guests = most, log, usual, guests
        self._visits: list[_PendingHandshake] = []
        self._budgets: dict[str, _TokenBucket] = {}
        """the limit on failures, by address"""
        self._global_budget = _TokenBucket(*GLOBAL_FAILURE_LIMIT)
        self._authenticated: dict[str, bool] = {}
        """addresses that have completed a handshake, and so are exempt from the shared limit"""
        self._log_state: dict[int, tuple[float, int]] = {}
        """by log level: when the next line may be written, and how many were suppressed"""

    async def receive[T](self, transport: trio.SocketStream, handshake: Callable[[Arrival], Awaitable[T]]) -> T | None:
        """Return the result of the handshake ``handshake``. Return None and close the connection if there is none."""
        where = peer_name(transport)
        visit, met, arrival = _PendingHandshake(source_of(where)), None, None
        try:
            if self._make_room(visit):
                with visit.scope:
                    if isinstance(arrival := await _classify(transport, where, self._guests), Arrival):
                        visit.source = source_of(arrival.address)
                        met = await self._handshake(visit.source, arrival, handshake)
            if callable(arrival) and not visit.scope.cancel_called:
                self._visits.remove(visit)  # Guests have bounds of their own, and take no member's place.
                await arrival()
        except NodeError as error:
            self._log_refusal(
                visit.source, str(error), error.code not in AWAY and not isinstance(error, self._expected_errors)
            )
        except Exception as error:  # Even a peer that triggers a bug must end only its own connection.
            self._log_refusal(visit.source, f"internal error: {error!r}")
        finally:
            with suppress(ValueError):
                self._visits.remove(visit)
            if met is None:
                await trio.aclose_forcefully(transport)
        return met

    def _make_room(self, pending: _PendingHandshake) -> bool:
        """Reserve a handshake slot. If all are taken, evict the oldest of the address that holds the most."""
        if len(self._visits) >= self._max_pending:
            held = Counter(each.source for each in self._visits)
            ((busiest, count),) = held.most_common(1)
            if count <= held[pending.source]:
                self._log_refusal(
                    pending.source, f"this node has reached its limit of {self._max_pending} concurrent handshakes."
                )
                return False
            oldest = next(each for each in self._visits if each.source == busiest)
            self._visits.remove(oldest)
            oldest.scope.cancel()
        self._visits.append(pending)
        return True

    async def _handshake[T](self, source: str, arrival: Arrival, handshake: Callable[[Arrival], Awaitable[T]]) -> T:
        own = _lru_insert(self._budgets, source, self._budgets.get(source) or _TokenBucket(*FAILURE_LIMIT))
        budgets = [own] if source in self._authenticated else [own, self._global_budget]
        if any(budget.spent for budget in budgets):
            raise NodeError("rejecting an incoming connection (rate limit): too many handshakes have failed recently.")
        try:
            result = await handshake(arrival)
        except BaseException:
            for budget in budgets:
                budget.spend()
            raise
        self._budgets.pop(source, None)
        _lru_insert(self._authenticated, source, True)
        return result

    def _log_refusal(self, source: str, text: str, warn: bool = True) -> None:
        level = logging.WARNING if warn else logging.INFO
        due, suppressed = self._log_state.get(level, (-math.inf, 0))
        if trio.current_time() < due:
            self._log_state[level] = due, suppressed + 1
            return
        self._log_state[level] = trio.current_time() + LOG_INTERVAL_S, 0
        more = f" ({suppressed} more were refused since the last such line)" if suppressed else ""
        self._log.log(level, "refused a connection from %s: %s%s", source, text, more)


def _lru_insert[T](table: dict[str, T], key: str, value: T) -> T:
    """Insert ``key`` as the newest entry, and evict the oldest if the table is over its limit."""
    table.pop(key, None)
    table[key] = value
    if len(table) > MAX_TRACKED_ADDRESSES:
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
    """Return the rate limit key of an address: its IP, or the /64 for IPv6, where one host has a whole network."""
    ip = _ip(_host(address))
    if ip is None or ip.version == 4 or ip.is_loopback:
        return str(ip or address)
    return str(ipaddress.ip_network((ip, 64), strict=False))


async def _classify(transport: trio.SocketStream, where: str, guests: Guests | None) -> Arrival | GuestHandler | None:
    """Classify a connection by its first bytes. Return None for a probe or an idle hang-up. Raises ConnectError."""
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
                if (handler := await guests(transport, begun, where)) is not None:
                    return handler
            if begun[:1] == b"G":
                tunnel, passed = await websockets().accept(transport, begun, where)
                # Trust X-Forwarded-For only from the operator's own proxy, which has a non-public address.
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
    # Links and joins use different certificates, and Python's ssl cannot select one by the ClientHello's ALPN list.
    # This peek only picks the settings; the handshake still checks the protocol.
    return Arrival(stream, where, _offers(record, ALPN_JOIN) and not _offers(record, ALPN))


async def _head(stream: CountingStream, read: bytes) -> bytes:
    """Read until the end of the HTTP request head, the size limit, or EOF."""
    while not re.search(rb"\n\r?\n", read) and len(read) < MAX_HEAD_BYTES and (more := await stream.receive_some()):
        read += more
    return read


async def _first_record(stream: CountingStream, read: bytes, where: str) -> bytes:
    """Read at least the first TLS record."""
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
