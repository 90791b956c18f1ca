"""The testee is a newcomer: the suite makes the token and is the authority at the other end, or somebody who is not."""

from __future__ import annotations

import base64
import re
import ssl
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from trio.abc import Stream

from conformance.case import JOIN_COMMAND, CheckFunction
from conformance.live._kit.joining import NAMES, Line, join_case
from conformance.reach.command import START_SECONDS, RunningCommand
from conformance.reach.dial import why, written
from conformance.reach.pki import Authority, key_pem, pem
from conformance.trial import Trial
from conformance.verdict import DOOR, Failed
from dsdproto.identity import JOIN_CONTEXT, IdentityError, JoinToken, join_payload, load_spki, node_id_of, verify
from dsdproto.registry import ALPN_JOIN
from dsdproto.wire.messages import Join, Joined

HOST = "127.0.0.1"
VALID_SECONDS = 3600
LOOK_EVERY = 0.25
"""Seconds between two looks whether a command has ended without dialing."""
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,47}")


def der(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(Encoding.DER)


class Guest:
    """The command with a token, on its way to the suite."""

    def __init__(
        self, t: JoinerHarness, token: JoinToken, listener: trio.SocketListener, command: RunningCommand
    ) -> None:
        self.t = t
        self.token = token
        self.command = command
        self._listener = listener

    async def dials(self, clause: str = DOOR) -> trio.SocketStream:
        """Its next TCP connection, which ``clause`` asks for."""
        with trio.move_on_after(self.t.trial.seconds(START_SECONDS)) as waiting:
            while self.command.process.poll() is None:
                with trio.move_on_after(LOOK_EVERY):
                    return await self._listener.accept()
        timed = waiting.cancelled_caught
        if clause != DOOR:
            raise Failed(clause, "the joining node does not try the token's next address", "a connection", timed=timed)
        raise self.command.broken("did not dial the address in its token", "a connection", timed=timed)

    async def arrives(self, host: ssl.SSLContext | None = None, transport: Stream | None = None) -> Line | None:
        """Its TLS connection; None: it broke off the handshake.

        :param host: whom the suite shows; None: the authority.
        :param transport: on which it has come; None: its next TCP connection.
        """
        trial = self.t.trial
        transport = transport or await self.dials()
        with trio.move_on_after(trial.seconds(START_SECONDS)):
            stream = trio.SSLStream(
                transport, host or self.t.shows(self.t.authority), server_side=True, https_compatible=True
            )
            trial.wire.event("authority", "was dialed")
            try:
                await stream.do_handshake()
            except (trio.BrokenResourceError, OSError) as error:
                trial.wire.event("authority", f"no TLS handshake: {why(error)[0]}")
                await trio.aclose_forcefully(stream)
                return None
            return Line("authority", trial, stream, Join)
        raise self.command.broken("dials but does not finish the TLS handshake", "TLS", timed=True)

    async def asks(self, transport: Stream | None = None) -> tuple[Line, Join]:
        """It arrives at the authority and says JOIN, as clauses J-2, J-3 and J-5 have it."""
        trial = self.t.trial
        line = await self.arrives(transport=transport)
        if line is None:
            raise Failed("J-3", "the joining node does not talk to the CA that its token pins", "a connection", "none")
        chosen = line.stream.selected_alpn_protocol()
        trial.expect("J-2", "the joining node offers the wrong ALPN protocol", ALPN_JOIN, chosen)
        join = await line.expect("J-3", "the joining node sends no JOIN")
        trial.expect("J-3", "JOIN has the wrong secret id", self.token.secret_id, join.secret_id)
        trial.expect("J-3", "JOIN has the wrong secret", self.token.secret, join.secret)
        try:
            key = load_spki(join.public_key)
        except IdentityError as error:
            raise Failed("J-5", f"the joining node's key is unusable: {error}", "P-256", join.public_key) from error
        payload = join_payload(join.secret_id, join.secret, join.public_key)
        if not verify(key, JOIN_CONTEXT, payload, join.proof):
            raise Failed("J-5", "JOIN's `proof` is not a signature by the joining node's key", payload, join.proof)
        if not NAME.fullmatch(join.name):
            raise Failed("J-5", "the name in JOIN is invalid", f"1 to 48 of {NAMES}", join.name)
        return line, join

    async def no_more(self) -> None:
        """Nobody answers at the token's address any more."""
        await self._listener.aclose()

    async def joined(self, clause: str, said: str) -> None:
        """The command says that it became a node."""
        await self._left(clause, said, True)

    async def stayed_out(self, clause: str, said: str) -> None:
        """The command says that it did not."""
        await self.no_more()
        await self._left(clause, said, False)

    async def _left(self, clause: str, said: str, good: bool) -> None:
        status = await self.command.status()
        if status is None:
            raise self.command.broken("does not exit", "an exit", timed=True)
        if (status == 0) is not good:
            for line in list(self.command.lines)[-6:]:
                self.t.trial.note(f"command output: {line}")
            raise Failed(clause, said, "status 0" if good else "a nonzero status", f"status {status}")


class JoinerHarness:
    """What a case about a newcomer is given.

    :param start: runs the command with this token.
    :param room: for files of the suite's own.
    :param home: the directory that the command was told to keep its things in; None: it was told none.
    """

    def __init__(
        self,
        trial: Trial,
        start: Callable[[str], AbstractAsyncContextManager[RunningCommand]],
        authority: Authority,
        room: Path,
        home: Path | None,
    ) -> None:
        self.trial = trial
        self.rng = trial.rng
        self.authority = authority
        self.home = home
        self._start = start
        self._room = room
        self._count = 0

    @asynccontextmanager
    async def invited(self, *ways: str) -> AsyncIterator[Guest]:
        """Run the command with a new token of the suite's cluster, which leads to the suite.

        :param ways: the token has the suite's address behind each of these (clause W-5); none: once, as it is.
        """
        (listener,) = await trio.open_tcp_listeners(0, host=HOST)
        async with listener:
            token = JoinToken(
                cluster=node_id_of(self.authority.key.public_key())[:16],
                authority=node_id_of(self.authority.key.public_key()),
                secret_id=self.rng.randbytes(8),
                secret=self.rng.randbytes(16),
                expires=int(time.time()) + VALID_SECONDS,
                addresses=tuple(way + written(*listener.socket.getsockname()[:2]) for way in ways or ("",)),
            )
            async with self._start(token.encode()) as command:
                yield Guest(self, token, listener, command)

    def shows(self, authority: Authority, *, alpn: str | None = ALPN_JOIN) -> ssl.SSLContext:
        """TLS of a join service with this authority's key and certificate."""
        self._count += 1
        path = self._room / f"{self._count}.pem"
        path.touch(0o600)
        path.write_bytes(key_pem(authority.key) + pem(authority.certificate))
        return self.serves(path, alpn=alpn)

    def serves(self, path: Path, key: Path | None = None, *, alpn: str | None = ALPN_JOIN) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.num_tickets = 0
        context.load_cert_chain(path, key)
        if alpn is not None:
            context.set_alpn_protocols([alpn])
        return context

    def answer(self, join: Join) -> Joined:
        """What this newcomer has to be given."""
        certificate = self.authority.certify(join.name, load_spki(join.public_key))
        cluster = node_id_of(self.authority.key.public_key())[:16]
        return Joined(certificate=der(certificate), authority=der(self.authority.certificate), cluster=cluster)

    def stored(self, *certificates: bytes) -> list[str]:
        """Files of the home that hold one of these certificates, as DER or as PEM."""
        if self.home is None:
            self.trial.note("the joining node's files are not checked: --join-command has no {home}")
            return []
        found = []
        for path in sorted(self.home.rglob("*")):
            content = path.read_bytes() if path.is_file() else b""
            bare = b"".join(content.split())
            if any(each in content or base64.b64encode(each) in bare for each in certificates if each):
                found.append(str(path.relative_to(self.home)))
        return found

    async def happy_path(self) -> None:
        """A newcomer with a new token, in the same home, becomes a node."""
        async with self.invited() as guest:
            line, join = await guest.asks()
            await line.send(self.answer(join))
            await line.close()
            await guest.joined("J-7", "the joining node was admitted but does not report success")


def newcomer_case(name: str, title: str, *clauses: str, **more: Any) -> Callable[[CheckFunction], CheckFunction]:
    return join_case(JOIN_COMMAND, "join-newcomer", name, title, *clauses, **more)
