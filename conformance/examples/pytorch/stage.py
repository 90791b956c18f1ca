"""Serve some layers of a GGUF model to the verifier of a DSDP pool, over one connection."""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import os
import random
import ssl
import sys
from pathlib import Path

import cbor2
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from model import ROLE_STAGE, Layers
from seat import MESSAGE_UNEXPECTED, Message, Refusal, Seat, require

HELLO, READY, PING, PONG, GOODBYE, ERROR, STATUS_REQUEST, STATUS = range(0x02, 0x12, 2)
SEAT, SEATED, PASSED, VACATE, STEP = 0xA0, 0xA2, 0xA6, 0xA8, 0xAC
FEATURES = {23, 59}  # LAYERS and SEQUENCES
LIMITS = {1: (1 << 24) - 1, 2: 16, 3: 10_000}


def key_id(certificate: x509.Certificate) -> bytes:
    """Return the id of a certificate's key (clauses N-1 and T-3)."""
    key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(key).digest()


class Link:
    """A connection that this stage has dialed. Its methods raise OSError and EOFError."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._interval_s, self._pings = 10.0, 0

    def send(self, kind: int, channel: int, message: Message) -> bytes:
        """Queue a frame, and return its payload."""
        payload = cbor2.dumps(message, canonical=True)
        self._writer.write(len(payload).to_bytes(3) + bytes([kind]) + channel.to_bytes(4) + payload)
        return payload

    async def receive(self) -> tuple[int, int, bytes]:
        """Return the next frame's type, channel and payload. Ping a silent peer (clauses H-1 and H-3)."""
        try:
            header = await asyncio.wait_for(self._reader.readexactly(8), self._interval_s)
        except TimeoutError:
            self._pings += 1
            self.send(PING, 0, {1: self._pings})
            header = await asyncio.wait_for(self._reader.readexactly(8), 3 * self._interval_s)
        payload = await self._reader.readexactly(int.from_bytes(header[:3]))
        if header[3] in (GOODBYE, ERROR) and not any(header[4:]):
            raise EOFError(f"the verifier closed the connection: {cbor2.loads(payload)}")
        return header[3], int.from_bytes(header[4:]), payload

    async def handshake(self, node_id: bytes, cluster: bytes, offer: Message) -> None:
        """Exchange HELLO and READY (clauses C-3 to C-8, and R-10)."""
        _, _, their_hello = await self.receive()
        theirs, tls = cbor2.loads(their_hello), self._writer.get_extra_info("ssl_object")
        peer_id = key_id(x509.load_der_x509_certificate(tls.getpeercert(binary_form=True)))
        if (tls.selected_alpn_protocol(), theirs[1], theirs[3], theirs[6]) != ("dsdp/1", 1, peer_id, cluster):
            raise ConnectionError("the peer is not a node of this cluster that speaks version 1")
        features = sorted({*FEATURES, 0x0A0B + 0x1010 * random.randrange(8)})
        hello = {1: 1, 2: 1, 3: node_id, 4: os.urandom(8), 5: [ROLE_STAGE], 6: cluster, 7: features, 8: LIMITS}
        hello |= {9: [offer], 10: os.urandom(16), 11: "dsdp-example-pytorch/1", random.randrange(33, 41, 2): 0}
        outcome = cbor2.dumps({1: 1, 2: sorted(FEATURES & set(theirs[7]))})
        negotiated = hashlib.sha256(their_hello + self.send(HELLO, 0, hello) + outcome).digest()
        self.send(READY, 0, {1: negotiated})
        if cbor2.loads((await self.receive())[2]).get(1) != negotiated:
            raise ConnectionError("the verifier's READY does not match")
        self.send(random.randrange(0xE1, 0x100, 2), 0, {})
        self._interval_s = min(LIMITS[3], theirs[8][3]) / 1000


async def compute(link: Link, layers: Layers, offer: Message, work: asyncio.Queue[tuple[int, int, Message]]) -> None:
    """Handle the messages of seats in order. Passes run in a thread, so that heartbeats continue."""
    seat, seated = None, 0
    while True:
        kind, channel, message = await work.get()
        try:
            if kind == SEAT:
                seat = Seat(layers, offer, message)
                if seated:
                    link.send(VACATE, seated, {})
                seated = channel
                link.send(SEATED, channel, {})
            elif seat is not None and channel == seated and kind in (VACATE, ERROR):
                seat, seated = None, 0
            elif seat is not None and channel == seated:
                require(kind == STEP, "SQ-2", f"type {kind:#x} is not STEP", MESSAGE_UNEXPECTED)
                for passed in await asyncio.to_thread(seat.step, message):
                    link.send(PASSED, channel, passed)
        except Refusal as refusal:
            link.send(ERROR, channel, dict(enumerate(refusal.args, 1)))
            if channel == seated:
                seat, seated = None, 0


async def serve(layers: Layers, name: str, identity: Path, peer: str) -> None:
    """Serve the verifier at ``peer`` until the connection ends with OSError or EOFError."""
    context = ssl.create_default_context(cafile=identity / "authority.pem")
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_cert_chain(identity / "node.pem", identity / "node.key")
    context.set_alpn_protocols(["dsdp/1"])
    host, _, port = peer.rpartition(":")
    link = Link(*await asyncio.open_connection(host, int(port), ssl=context, server_hostname="dsdp.internal"))
    own = x509.load_pem_x509_certificate((identity / "node.pem").read_bytes())
    authority = x509.load_pem_x509_certificate((identity / "authority.pem").read_bytes())
    offer, work = layers.offer(name), asyncio.Queue[tuple[int, int, Message]]()
    await link.handshake(key_id(own), key_id(authority)[:16], offer)
    worker = asyncio.create_task(compute(link, layers, offer, work))
    while not worker.done():
        kind, channel, payload = await link.receive()
        if kind == PING:
            link.send(PONG, 0, {1: cbor2.loads(payload)[1]})
        elif kind == STATUS_REQUEST:
            link.send(STATUS, 0, {1: "{}"})
        elif channel and kind % 2 == 0:
            work.put_nowait((kind, channel, cbor2.loads(payload)))
    worker.result()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", type=Path, help="a GGUF file")
    parser.add_argument("--name", required=True, help="the model's name at the verifier")
    parser.add_argument("--layers", required=True, metavar="FIRST:END", help="END is one past the last layer")
    parser.add_argument("--identity", required=True, type=Path, metavar="DIR", help="this node's key and certificates")
    parser.add_argument("--peer", required=True, metavar="HOST:PORT", help="the verifier")
    args = parser.parse_args()
    try:
        layers = Layers(args.model, range(*map(int, args.layers.split(":"))))
        asyncio.run(serve(layers, args.name, args.identity, args.peer))
    except (OSError, EOFError, ValueError) as error:
        sys.exit(f"stage: {str(error) or 'the connection has timed out'}")


if __name__ == "__main__":
    main()
