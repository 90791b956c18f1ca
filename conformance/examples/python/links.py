"""TLS links of a live node on asyncio: one reader each; what the connection's machine has to say is written at once."""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
import tempfile
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from dsdproto.connection import Connection, Side
from dsdproto.effects import Event
from dsdproto.registry import ALPN, ErrorCode
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Error, Hello

PIECE = 1 << 16
LINGER_SECONDS = 1.0
TURNS_TO_READ = 3
"""Turns of the event loop after which bytes that wait in a socket are surely taken in: one reads them, the next one
wakes the link's task."""


def context(identity: dict[str, str], server: bool) -> ssl.SSLContext:
    """Clauses T-1 to T-3, T-7. ``identity`` has certificate, key and authority as PEM."""
    out = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    out.minimum_version = ssl.TLSVersion.TLSv1_3
    out.check_hostname = False
    out.verify_mode = ssl.CERT_REQUIRED
    out.load_verify_locations(cadata=identity["authority"])
    with tempfile.TemporaryDirectory() as room:  # the library takes files alone
        path = Path(room, "node.pem")
        path.touch(mode=0o600)
        path.write_text(identity["key"] + identity["certificate"], "utf-8")
        out.load_cert_chain(path)
    out.set_alpn_protocols([ALPN])
    if server:
        out.num_tickets = 0
    return out


def node_id_of(certificate: x509.Certificate) -> bytes:
    """Clause N-1."""
    spki = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return sha256(spki).digest()


def cluster_of(authority: str) -> bytes:
    """Clause T-3, from the authority's PEM."""
    return node_id_of(x509.load_pem_x509_certificate(authority.encode()))[:16]


def is_of_a_node(certificate: x509.Certificate) -> bool:
    """Clause T-4: what TLS libraries leave to the node."""
    key = certificate.public_key()
    if not isinstance(key, Ed25519PublicKey) and not (
        isinstance(key, EllipticCurvePublicKey) and isinstance(key.curve, SECP256R1)
    ):
        return False
    if key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo) not in certificate.tbs_certificate_bytes:
        return False  # clause N-2
    try:
        has = certificate.extensions.get_extension_for_class
        sides = has(x509.ExtendedKeyUsage).value
        return (
            not has(x509.BasicConstraints).value.ca
            and has(x509.KeyUsage).value.digital_signature
            and {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH} <= set(sides)
        )
    except (x509.ExtensionNotFound, ValueError):
        return False


class Tls:
    """TLS over a TCP stream, by hand: asyncio's own closes without the alert when it refuses a peer (clause T-8)."""

    def __init__(self, streams: tuple[asyncio.StreamReader, asyncio.StreamWriter], secure: ssl.SSLContext) -> None:
        self.reader, self.writer = streams
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        server = secure.protocol == ssl.PROTOCOL_TLS_SERVER
        self._closing = False
        self.tls = secure.wrap_bio(self._in, self._out, server_side=server)

    async def handshake(self) -> None:
        """Raises OSError (of which SSLError is one) when it does not come about; the alert is sent then."""
        while True:
            try:
                self.tls.do_handshake()
                self._flush()
                break
            except ssl.SSLWantReadError:
                self._flush()
                if not await self._more():
                    raise ConnectionError("the peer disconnected during the TLS handshake") from None
            except ssl.SSLError:
                self._flush()
                await self.writer.drain()
                raise
        if self.tls.selected_alpn_protocol() != ALPN:
            raise ConnectionError("wrong ALPN protocol")  # clause T-2
        if not is_of_a_node(self.peer):
            if self.tls.server_side:  # clause T-8: the dialer's handshake is complete, and it waits for HELLO
                self.write(encode_message(0, Error(code=ErrorCode.IDENTITY_MISMATCH, clause="T-4", text="no node")))
            raise ConnectionError("the peer's certificate is not a node certificate")

    @property
    def peer(self) -> x509.Certificate:
        """After the handshake."""
        der = self.tls.getpeercert(True)
        assert der is not None
        return x509.load_der_x509_certificate(der)

    async def read(self) -> bytes:
        """What came; empty at the end. Raises OSError."""
        while True:
            try:
                return self.tls.read(PIECE)
            except ssl.SSLWantReadError:
                if not await self._more():
                    return b""
            except ssl.SSLZeroReturnError:
                return b""

    def write(self, data: bytes) -> None:
        self.tls.write(data)
        self._flush()

    def close(self) -> None:
        """Say that nothing more comes, and hang up somewhat later."""
        if self._closing or self.writer.is_closing():
            return
        self._closing = True
        with contextlib.suppress(OSError, ssl.SSLError):
            self.tls.unwrap()
        self._flush()
        with contextlib.suppress(OSError):
            self.writer.write_eof()
        asyncio.get_running_loop().call_later(LINGER_SECONDS, self.writer.close)

    async def drop_the_rest(self) -> None:
        """Read what still comes: left unread, it would reset the connection before the peer knows why (clause E-6)."""
        self.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LINGER_SECONDS):
                while await self.reader.read(PIECE):
                    pass

    async def _more(self) -> bool:
        data = await self.reader.read(PIECE)
        self._in.write(data)
        return bool(data)

    def _flush(self) -> None:
        if self._out.pending:
            self.writer.write(self._out.read())


class Link:
    """One connection from its handshake to its end.

    :param told: takes what happened; called in the loop's thread.
    """

    def __init__(self, number: int, side: Side, hello: Hello, tls: Tls, told: Callable[[list[Event]], None]) -> None:
        self.tls = tls
        self.told = told
        self.loop = asyncio.get_running_loop()
        self.peer_id = node_id_of(tls.peer)
        self.machine = Connection(side, hello, self.peer_id, os.urandom(32), self.loop.time(), link=number)
        self._timer: asyncio.Handle | None = None

    async def run(self) -> None:
        """Until it ends."""
        try:
            self.flush()
            while not self.machine.closed:
                data = await self.tls.read()
                events = self.machine.receive(data, self.loop.time()) if data else self.machine.eof()
                self.happened(events)
                await self.tls.writer.drain()
            await self.tls.drop_the_rest()
        except OSError:
            self.happened(self.machine.eof())
        finally:
            if self._timer is not None:
                self._timer.cancel()
            self.tls.close()

    def happened(self, events: list[Event]) -> None:
        self.flush()
        self.told(events)
        self.flush()

    def perform(self, effect: Any) -> None:
        events = self.machine.perform(effect)
        self.flush()
        self.told(events)

    def flush(self) -> None:
        """Write what is due, set the timer anew, and hang up behind the last byte."""
        if data := self.machine.data_to_send():
            self.tls.write(data)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        deadline = self.machine.next_deadline()
        if deadline is not None:
            self._timer = self.loop.call_at(deadline, self._tick)
        else:
            self.tls.close()

    def _tick(self, turns: int = TURNS_TO_READ) -> None:
        """What has arrived is taken in before silence is judged (clause H-3); it sets the timer anew."""
        if turns:
            self._timer = self.loop.call_soon(self._tick, turns - 1)
        else:
            self.happened(self.machine.tick(self.loop.time()))
