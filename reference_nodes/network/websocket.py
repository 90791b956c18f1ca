"""Tunnel a byte stream through a WebSocket, optionally via an HTTP proxy (spec/websocket.md).

The tunnel carries a node-to-node connection with its own TLS, so a proxy that terminates the outer TLS cannot read it.
"""

from __future__ import annotations

import base64
import ipaddress
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from urllib.parse import SplitResult, unquote, urlsplit
from urllib.request import getproxies, proxy_bypass

import h11
import trio
import truststore
from wsproto import ConnectionType, WSConnection, events
from wsproto.utilities import LocalProtocolError, RemoteProtocolError

from dsdproto.registry import GUEST_PROTOCOL, TUNNEL_PROTOCOL
from reference_nodes.addresses import TUNNEL_PATH, TUNNELS, address_text, split_prefix
from reference_nodes.network.connect_errors import ConnectError, NoGuest, NoTunnel, explain

CHUNK = 1 << 16
NORMAL, UNSUPPORTED_DATA = 1000, 1003
"""WebSocket close codes (RFC 6455, section 7.4.1)."""
ADVICE = f"The proxy must forward WebSockets at {TUNNEL_PATH} to the port of a running node."
HTTP_ERRORS = (RemoteProtocolError, h11.RemoteProtocolError, UnicodeError)
"""Errors that mean the peer sent invalid HTTP. wsproto leaks UnicodeError for a header that is not ASCII."""

Connect = Callable[[str, int], Awaitable[trio.SocketStream]]


class WebSocketStream(trio.abc.Stream):
    """A byte stream over binary messages, ignoring their boundaries. At most one task may read and one may write."""

    def __init__(self, transport: trio.abc.Stream, socket: WSConnection) -> None:
        self._transport, self._socket = transport, socket
        self._writing = trio.StrictFIFOLock()
        self._unread = b""
        self._over = False

    async def send_event(self, event: events.Event) -> None:
        """Send one WebSocket event."""
        async with self._writing:
            try:
                data = self._socket.send(event)
            except LocalProtocolError as error:  # The peer has closed it.
                raise trio.BrokenResourceError from error
            await self._transport.send_all(data)

    async def next_event(self) -> events.Event | None:
        """Return the next event, or None at EOF. May raise one of :data:`HTTP_ERRORS` during the handshake."""
        while (event := next(self._socket.events(), None)) is None:
            if not (data := await self._transport.receive_some(CHUNK)):
                return None
            self._socket.receive_data(bytes(data))
        return event

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self.send_event(events.BytesMessage(bytes(data)))

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        await trio.lowlevel.checkpoint_if_cancelled()
        while not (self._unread or self._over):
            match await self.next_event():
                case events.BytesMessage(data=data):  # Long messages arrive in fragments, and are never buffered whole.
                    self._unread = bytes(data)
                case events.Ping() as ping:
                    await self.send_event(ping.response())
                case events.Pong():
                    pass
                case events.TextMessage():
                    self._over = True
                    await self.send_event(events.CloseConnection(UNSUPPORTED_DATA))
                case _:
                    self._over = True
        data = self._unread[:max_bytes]
        self._unread = self._unread[len(data) :]
        return data

    async def wait_send_all_might_not_block(self) -> None:
        await self._transport.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        try:
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await self.send_event(events.CloseConnection(NORMAL))
        finally:
            await self._transport.aclose()


async def accept(transport: trio.abc.Stream, initial_bytes: bytes, where: str) -> tuple[WebSocketStream, str]:
    """Accept a tunnel's WebSocket handshake. ``initial_bytes`` is the part of the HTTP request already read.

    Return the stream and the last X-Forwarded-For entry, which is not validated. Raises :class:`NoTunnel`; transport
    errors propagate.
    """
    stream, request = await _read_request(transport, initial_bytes, where)
    if request.target != TUNNEL_PATH or TUNNEL_PROTOCOL not in request.subprotocols:
        await transport.send_all(_refusal("400 Bad Request" if request.target == TUNNEL_PATH else "404 Not Found"))
        raise NoTunnel(f"{where} was refused: a WebSocket must use the subprotocol {TUNNEL_PROTOCOL} at {TUNNEL_PATH}.")
    await stream.send_event(events.AcceptConnection(subprotocol=TUNNEL_PROTOCOL))
    # Each proxy appends to the header. Earlier entries may have been supplied by the client.
    forwarded = b",".join(value for name, value in request.extra_headers if name == b"x-forwarded-for")
    return stream, forwarded.rpartition(b",")[2].strip().decode("latin-1")


async def accept_guest(
    transport: trio.abc.Stream, initial_bytes: bytes, where: str, takes: Callable[[str], bool]
) -> tuple[WebSocketStream, str]:
    """Accept a guest's WebSocket if ``takes`` approves its key. Return the stream and the key (clause G-1)."""
    stream, request = await _read_request(transport, initial_bytes, where)
    # The subprotocol list is the only header that a browser can set here, so it carries the key.
    keys = [word.removeprefix("key.") for word in request.subprotocols if word.startswith("key.")]
    if request.target != TUNNEL_PATH or GUEST_PROTOCOL not in request.subprotocols or not (keys and takes(keys[0])):
        await transport.send_all(_refusal("403 Forbidden"))
        raise NoGuest(f"refused the guest browser at {where}: its WebSocket key, path or subprotocol is invalid.")
    await stream.send_event(events.AcceptConnection(subprotocol=GUEST_PROTOCOL))
    return stream, keys[0]


async def _read_request(
    transport: trio.abc.Stream, initial_bytes: bytes, where: str
) -> tuple[WebSocketStream, events.Request]:
    socket = WSConnection(ConnectionType.SERVER)
    stream = WebSocketStream(transport, socket)
    try:
        socket.receive_data(initial_bytes)
        request = await stream.next_event()
    except HTTP_ERRORS as error:
        await transport.send_all(_refusal("400 Bad Request"))
        raise NoTunnel(f"{where} sent neither a TLS handshake nor a WebSocket request.", ADVICE) from error
    if not isinstance(request, events.Request):
        raise trio.BrokenResourceError
    return stream, request


def _refusal(status: str) -> bytes:
    return f"HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n".encode()


async def dial(host: str, port: int, reach: Connect) -> WebSocketStream:
    """Open a WebSocket to ``ws://NAME`` or ``wss://NAME``, through the proxy set in the environment, if any.

    :param reach: opens a TCP connection.

    Raises :class:`ConnectError`; errors from ``reach`` propagate.
    """
    (scheme, name), where = split_prefix(host), address_text(host, port)
    proxy = _proxy_for(name, port, "https" if scheme == "wss://" else "http")
    transport: trio.abc.Stream = await (reach(name, port) if proxy is None else _reach_proxy(proxy, reach))
    try:
        if proxy is not None:
            if proxy.scheme == "https":
                transport = await _wrap_tls(transport, str(proxy.hostname))
            await _connect(transport, proxy, address_text(name, port))
        if scheme == "wss://":
            transport = await _wrap_tls(transport, name)
        stream = WebSocketStream(transport, WSConnection(ConnectionType.CLIENT))
        named = address_text(name, port).removesuffix(f":{TUNNELS[scheme]}")
        await stream.send_event(events.Request(host=named, target=TUNNEL_PATH, subprotocols=[TUNNEL_PROTOCOL]))
        match await stream.next_event():
            case events.AcceptConnection(subprotocol=chosen) if chosen == TUNNEL_PROTOCOL:
                return stream
            case events.RejectConnection(status_code=status):
                raise NoTunnel(f"{where} responded with HTTP status {status}, not with a WebSocket.", ADVICE)
            case None:
                raise trio.BrokenResourceError
        raise NoTunnel(f"{where} did not accept the WebSocket subprotocol {TUNNEL_PROTOCOL}.", ADVICE)
    except BaseException as fault:
        await trio.aclose_forcefully(transport)
        if isinstance(fault, HTTP_ERRORS):
            raise NoTunnel(f"{where}, or a proxy to it, does not speak HTTP.", "Check scheme and port.") from fault
        if isinstance(fault, trio.BrokenResourceError):
            raise explain(where, fault) from fault
        raise


def _proxy_for(name: str, port: int, scheme: str) -> SplitResult | None:
    proxies = getproxies()
    variable = scheme if scheme in proxies else "all"
    named = proxies.get(variable)
    if not named or proxy_bypass(address_text(name, port)) or _in_networks(name, proxies.get("no", "")):
        return None
    with suppress(ValueError):
        proxy = urlsplit(named if "://" in named else f"http://{named}")
        if proxy.scheme in ("http", "https") and proxy.hostname and proxy.port != 0:
            return proxy
    # The value stays out of the message, since it may hold a password.
    advice = f"Set it to http://HOST:PORT, unset it, or add {name} to $NO_PROXY."
    raise NoTunnel(f"${variable.upper()}_PROXY is not an HTTP proxy URL.", advice)


def _in_networks(host: str, no_proxy: str) -> bool:
    """Match an IP address against the addresses and CIDR ranges of $NO_PROXY, as curl does and urllib does not."""
    for entry in no_proxy.split(","):
        with suppress(ValueError):
            if ipaddress.ip_address(host) in ipaddress.ip_network(entry.strip(), strict=False):
                return True
    return False


async def _reach_proxy(proxy: SplitResult, reach: Connect) -> trio.SocketStream:
    address = str(proxy.hostname), proxy.port or (443 if proxy.scheme == "https" else 80)
    try:
        return await reach(*address)
    except OSError as fault:
        found = explain(f"the proxy {address_text(*address)}", fault)
        raise type(found)(found.text, "Cannot reach the proxy; check $HTTPS_PROXY and $NO_PROXY.") from fault


async def _connect(transport: trio.abc.Stream, proxy: SplitResult, target: str) -> None:
    """Ask the proxy to open a tunnel to ``target`` with CONNECT (RFC 9110, section 9.3.6)."""
    headers = [("Host", target)]
    if proxy.username is not None:
        login = base64.b64encode(unquote(f"{proxy.username}:{proxy.password or ''}").encode()).decode()
        headers.append(("Proxy-Authorization", f"Basic {login}"))
    http = h11.Connection(h11.CLIENT)
    await transport.send_all(http.send(h11.Request(method="CONNECT", target=target, headers=headers)) or b"")
    while not isinstance(answer := http.next_event(), h11.Response):
        if answer is h11.NEED_DATA:
            http.receive_data(bytes(await transport.receive_some(CHUNK)))
    if not 200 <= answer.status_code < 300:
        raise NoTunnel(
            f"the proxy {proxy.hostname} refuses to connect to {target}, with HTTP status {answer.status_code}.",
            "Put credentials in $HTTPS_PROXY: http://USER:PASSWORD@HOST:PORT." if answer.status_code == 407 else "",
        )


async def _wrap_tls(transport: trio.abc.Stream, name: str) -> trio.abc.Stream:
    """Wrap ``transport`` in TLS, verifying the server against the system's trusted CAs."""
    context = truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        stream = trio.SSLStream(transport, context, server_hostname=name, https_compatible=True)
        await stream.do_handshake()
    except (trio.BrokenResourceError, ValueError) as fault:
        if isinstance(cause := fault.__cause__, ssl.SSLCertVerificationError):
            raise NoTunnel(
                f"this system does not trust the certificate of {name}: {cause.verify_message or cause}.",
                "To trust a private CA, set $SSL_CERT_FILE to its certificate file.",
            ) from fault
        raise ConnectError(
            explain(name, fault).text, "The TLS handshake failed; check the URL's scheme and port."
        ) from fault
    return stream
