"""The authority's side of joining: one token, one service, one newcomer (SPEC.md, section "Join").

The service exists while somebody is expected, and no longer.
"""

from __future__ import annotations

import hashlib
import hmac
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Protocol

import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from dsdproto.errors import DsdpError, PeerError
from dsdproto.identity import JOIN_CONTEXT, JoinToken, join_payload, verify
from dsdproto.registry import ALPN_JOIN, ErrorCode
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Error, Join, Joined
from reference_nodes.addresses import into_token
from reference_nodes.joining.join_wire import EXCHANGE_SECONDS, JoinError, JoinRefused, receive_message
from reference_nodes.joining.node_addresses import addresses_for
from reference_nodes.network import tls
from reference_nodes.network.accepting import accept_all
from reference_nodes.network.connect_errors import Hung, TimedOut, WrongProtocol, explain
from reference_nodes.network.gate import Arrival, Gate
from reference_nodes.paths import BadName, check_name
from reference_nodes.trust.authority import Cluster, issue
from reference_nodes.trust.certificates import UnsupportedKey, certificate_node_id, load_public_key, utc_now
from reference_nodes.trust.limits import Roles
from reference_nodes.trust.members import Member, denied, remember
from reference_nodes.trust.store import NodeRevoked
from reference_nodes.trust.tokens import ALREADY_USED_TEXT as USED
from reference_nodes.trust.tokens import Enrollment, TokenExhausted, TokenPolicy, new_token

log = logging.getLogger("dsdp.join")

VALID_SECONDS = 600.0
MAX_WRONG = 5
"""Wrong secrets until the service closes. Only those count that name its secret id, so strangers cannot close it."""
MAX_CONVERSATIONS = 8
MAX_ADDRESSES = 10
"""As many IPv6 addresses as fit in a token (clause J-1)."""
FAREWELL_SECONDS = 1.0
UNSPECIFIED = ("", "0.0.0.0", "::")
UNKNOWN = "this token is not known here, or was replaced by a newer one; ask for a new token"


class OfferEnded(JoinError):
    """Nobody came with the token: it expired, or the service closed after too many wrong secrets."""

    code = "offer-ended"


@dataclass(frozen=True)
class Admitted:
    """Who was let in."""

    name: str
    node_id: bytes
    """32 bytes"""
    certificate: x509.Certificate
    address: str


async def offer(
    cluster: Cluster,
    hosts: Sequence[str],
    *,
    port: int = 0,
    valid_for: float = VALID_SECONDS,
    on_token: Callable[[JoinToken], None],
    clock: Callable[[], float] = time.time,
    roles: Roles = None,
    advertised: Sequence[str] = (),
) -> Admitted:
    """Listen on ``hosts``, hand a fresh token to ``on_token``, and wait up to ``valid_for`` seconds for its
    holder.

    :param hosts: addresses of this machine that the newcomer can reach, best first.
    :param port: 0 takes a free one.
    :param clock: seconds since 1970 UTC.
    :param roles: the only ones that the newcomer may have; None: all.
    :param advertised: addresses that lead to the port from outside, for the token in the place of the machine's own.

    Raises :class:`OfferEnded`, or :class:`JoinError` if none of ``hosts`` can be listened on.
    """
    listeners = await _listen(hosts, port)
    addresses = [*map(into_token, advertised)] or [_address_text(listener) for listener in listeners[:MAX_ADDRESSES]]
    desk = JoinDesk(cluster, addresses, valid_for=valid_for, clock=clock, roles=roles)
    on_token(desk.token)
    with trio.move_on_after(valid_for):
        await _serve_until(desk, listeners)
    if desk.admitted is None:
        raise OfferEnded(
            f"the join service closed after {MAX_WRONG} wrong secrets."
            if desk.closed
            else f"nobody joined within {valid_for:g} s; the token has expired.",
            "Create a new token with `dsdp token`.",
        )
    return desk.admitted


class _Token(Protocol):
    """What :func:`redeem` needs of a token, whether it is stored on disk or in memory."""

    @property
    def digest(self) -> bytes: ...
    @property
    def expires(self) -> int: ...
    @property
    def terms(self) -> TokenPolicy: ...
    def certify(self, public_key: bytes, name: str, now: float) -> x509.Certificate: ...
    def record(self, seat: Enrollment) -> None: ...


class _DeskToken:
    """The token of a :class:`JoinDesk`, which exists only in memory."""

    def __init__(self, desk: JoinDesk, terms: TokenPolicy) -> None:
        self._desk, self.terms = desk, terms
        self.digest, self.expires = hashlib.sha256(desk.token.secret).digest(), desk.token.expires

    def certify(self, public_key: bytes, name: str, now: float) -> x509.Certificate:
        if self._desk.admitted is not None:
            raise TokenExhausted(USED)
        return issue(self._desk.cluster, public_key, name, roles=self.terms.roles)

    def record(self, seat: Enrollment) -> None:
        self._desk.admitted = Admitted(seat.name, seat.node_id, seat.certificate, seat.address)


class JoinDesk:
    """Judges join requests for one token. :meth:`decide` needs no socket."""

    def __init__(
        self,
        cluster: Cluster,
        addresses: Sequence[str],
        *,
        valid_for: float = VALID_SECONDS,
        clock: Callable[[], float] = time.time,
        roles: Roles = None,
    ) -> None:
        self.cluster = cluster
        self.clock = clock
        self.token = new_token(cluster, addresses, clock() + valid_for)
        self.admitted: Admitted | None = None
        self.wrong = 0
        self.over = trio.Event()
        """set once somebody was admitted or the desk closed, and the answer is on its way"""
        self._terms = TokenPolicy(roles)
        # A newcomer tries this port for a link too, since its token does not say whether the node is there.
        self._gate = Gate(MAX_CONVERSATIONS, log, usual=(WrongProtocol,))

    @property
    def closed(self) -> bool:
        """Whether too many wrong secrets came."""
        return self.wrong >= MAX_WRONG

    def decide(self, request: Join, address: str = "") -> Joined:
        """Admit or refuse. Raises PeerError(JOIN_REFUSED) with the clause and a text for the newcomer."""
        if self.closed:
            raise refusal("J-8", "joining is closed after too many wrong secrets in join tokens; ask for a new token")
        if not hmac.compare_digest(request.secret_id, self.token.secret_id):
            raise refusal("J-4", UNKNOWN)
        joined = redeem(self.cluster, _DeskToken(self, self._terms), request, address, self.clock(), self._count_wrong)
        return replace(joined, addresses=addresses_for(self.cluster, address))

    def _count_wrong(self) -> None:
        self.wrong += 1

    async def converse(self, transport: trio.SocketStream) -> None:
        """One connection, from accept to close. Whatever a visitor does ends here."""
        try:
            await self._gate.receive(transport, lambda arrival: answer_join(arrival, self.cluster, self.decide))
        finally:
            if self.admitted is not None or self.closed:
                self.over.set()


def redeem(
    cluster: Cluster, token: _Token, request: Join, address: str, now: float, on_wrong_secret: Callable[[], None]
) -> Joined:
    """Validate a request against the token that it names, and admit the machine (clauses J-4 to J-6, FL-2).

    The token is spent last, so it stays valid if the join cannot be recorded. Raises PeerError(JOIN_REFUSED).
    """
    if not hmac.compare_digest(hashlib.sha256(request.secret).digest(), token.digest):
        on_wrong_secret()
        raise refusal("J-4", UNKNOWN)
    if now >= token.expires:
        raise refusal("J-6", "the token has expired; ask for a new one")
    check_request(request)
    try:
        seat = Enrollment(token.certify(request.public_key, request.name, now), request.name, address)
        if token.terms.machines is not None and seat.node_id in denied(cluster):  # A fleet renews by joining again.
            raise TokenExhausted("the cluster's owner has denied this machine further certificates")
        joined = welcome(cluster, request, seat.certificate, address, token.terms)
        token.record(seat)
    except (TokenExhausted, NodeRevoked) as fault:
        raise refusal("J-6", str(fault)) from None
    except (OSError, DsdpError) as fault:
        log.warning("refused the join request of %s, because it cannot be recorded: %s", request.name, fault)
        raise refusal("J-6", "the machine that issued the token cannot record the join; see its log") from None
    return joined


def check_request(request: Join) -> None:
    """Keys, proofs and name (clause J-5). What fails here is a fault of the token's rightful holder, so the token stays
    good. Raises PeerError.
    """
    keys = [(request.public_key, request.proof)]
    keys += [] if request.client_key is None else [(request.client_key, request.client_proof or b"")]
    try:
        for key, proof in keys:
            payload = join_payload(request.secret_id, request.secret, key)
            if not verify(load_public_key(key), JOIN_CONTEXT, payload, proof):
                raise refusal("J-5", "the join request's `proof` is not a signature by the joining node's key")
        check_name(request.name)
    except (UnsupportedKey, BadName) as fault:
        raise refusal("J-5", str(fault)) from None


def welcome(cluster: Cluster, request: Join, certificate: x509.Certificate, address: str, terms: TokenPolicy) -> Joined:
    """Record a new member and build the answer. A fleet's machine has one identity, which its token records.

    Raises OSError.
    """
    client, node = None, certificate_node_id(certificate)
    if terms.machines is None:
        if request.client_key is not None:
            with suppress(NodeRevoked):  # A new node on a machine whose client is revoked joins without a client.
                client = issue(cluster, request.client_key, request.name, roles=terms.roles, client_of=node)
        ids = node, None if client is None else certificate_node_id(client)
        remember(cluster, Member(*ids, request.name, address, utc_now().isoformat(" ", "seconds")))
    return Joined(
        certificate=certificate.public_bytes(Encoding.DER),
        authority=cluster.certificate.public_bytes(Encoding.DER),
        cluster=cluster.cluster_id,
        client_certificate=None if client is None else client.public_bytes(Encoding.DER),
    )


async def answer_join(arrival: Arrival, cluster: Cluster, decide: Callable[[Join, str], Joined]) -> None:
    """TLS, one request and its answer; then the connection is closed. Raises NodeError where nobody was let in."""
    answer: Joined | Error | None = None
    try:
        with trio.move_on_after(EXCHANGE_SECONDS):
            context = tls.join_server_context(cluster)
            stream = await tls.accept(arrival.stream, context, alpn=ALPN_JOIN, where=arrival.address)
            try:
                request = await receive_message(stream, Join, Error)
                if isinstance(request, Error):  # ERROR is not answered with ERROR (clause E-6)
                    raise Hung(f"the joining node gave up: {request.text!r}")
                answer = decide(request, arrival.address)
            except PeerError as fault:
                answer = fault.reply
            await stream.send_all(encode_message(0, answer))
            # Closing while the newcomer's bytes are unread would reset the connection and could swallow the answer.
            with trio.move_on_after(FAREWELL_SECONDS):
                await stream.receive_some(1)
            await stream.aclose()
    except (trio.BrokenResourceError, trio.ClosedResourceError, OSError) as fault:
        if answer is None:
            raise explain(arrival.address, fault) from fault
    finally:
        await trio.aclose_forcefully(arrival.stream)
    if answer is None:
        raise TimedOut(f"{arrival.address} connected, but sent no join request within {EXCHANGE_SECONDS:g} s.")
    if isinstance(answer, Error):
        raise JoinRefused(f"the peer's join request failed: {answer.text}")


async def _serve_until(desk: JoinDesk, listeners: Sequence[trio.SocketListener]) -> None:
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept_all, listeners, desk.converse, nursery)
            await desk.over.wait()
            nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        if len(group.exceptions) == 1:
            raise group.exceptions[0]  # noqa: B904  (its own cause stays its cause)
        raise


async def _listen(hosts: Sequence[str], port: int) -> list[trio.SocketListener]:
    listeners: list[trio.SocketListener] = []
    faults = []
    for host in hosts:
        if host in UNSPECIFIED:
            faults.append(f"{host}: a wildcard address, but a joining node needs a specific one")
            continue
        try:
            listeners += await trio.open_tcp_listeners(port, host=host)
        except (OSError, UnicodeError) as fault:  # the second: a name that cannot exist
            faults.append(f"{host}: {getattr(fault, 'strerror', '') or fault}")
            continue
        # One port for all addresses is easier to let through a firewall.
        port = port or listeners[0].socket.getsockname()[1]
    if not listeners:
        advice = "Choose an address with --host. For an address that is forwarded to this machine, use --advertise."
        raise JoinError(f"cannot listen for joining nodes ({'; '.join(faults) or 'no address'}).", advice)
    for fault in faults:
        log.warning("the join service cannot listen on one of its addresses: %s", fault)
    return listeners


def _address_text(listener: trio.SocketListener) -> str:
    host, port = listener.socket.getsockname()[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def refusal(clause: str, text: str) -> PeerError:
    """Of a request to join, with a text for the newcomer."""
    return PeerError(ErrorCode.JOIN_REFUSED, clause, text)
