"""How a machine becomes a node of a cluster: the newcomer's side (SPEC.md, section "Join").

:func:`join` dials the addresses in the token, makes sure that it has the authority at the other end, and only
then shows the secret. The private key is made here and stays here. The other side is :func:`offer`, in
:mod:`reference_nodes.joining.join_service`.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable
from pathlib import Path

import trio
from cryptography import x509

from dsdproto.errors import NodeError, PeerError
from dsdproto.identity import JOIN_CONTEXT, JoinToken, PrivateKey, join_payload, node_id_of, sign, spki_of
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Error, Join, Joined
from dsdpsystem._network import permission_hint
from reference_nodes.addresses import from_token, peer_address
from reference_nodes.joining.join_service import Admitted, JoinDesk, OfferEnded, offer
from reference_nodes.joining.join_wire import (
    EXCHANGE_SECONDS,
    JoinBroken,
    JoinError,
    JoinRefused,
    JoinUnreachable,
    TokenExpired,
    receive_message,
)
from reference_nodes.local.pid_file import NodeNotLocal, process_of
from reference_nodes.network import tls
from reference_nodes.network.connect_errors import explain
from reference_nodes.network.happy_eyeballs import first_success
from reference_nodes.network.known_addresses import save_joined
from reference_nodes.network.routes import dialable
from reference_nodes.paths import CLIENT_NAME, DEFAULT_NAME, AlreadyThere, name_of_host, node_dir, node_names
from reference_nodes.trust import (
    NodeIdentity,
    NoIdentity,
    TrustError,
    load_identity,
    new_key,
    renew_identity,
    save_identity,
)
from reference_nodes.trust.authority import CLOCK_SLACK
from reference_nodes.trust.certificates import Expired, UnsupportedKey, certificate_name, certificate_node_id
from reference_nodes.trust.limits import certified_roles

__all__ = [
    "Admitted",
    "JoinBroken",
    "JoinDesk",
    "JoinError",
    "JoinRefused",
    "JoinUnreachable",
    "OfferEnded",
    "TokenExpired",
    "join",
    "offer",
]

log = logging.getLogger("dsdp.join")

DIAL_SECONDS = 5.0


async def join(
    token: JoinToken | str,
    base: Path,
    name: str = DEFAULT_NAME,
    *,
    clock: Callable[[], float] = time.time,
) -> NodeIdentity:
    """Redeem ``token`` and save the identity ``name`` under ``base``.

    A node that has joined this cluster already keeps its key and node id and gets a fresh certificate. If it is
    running, it also keeps its name and roles.

    Raises IdentityError for a mistyped token, :class:`TokenExpired`, :class:`JoinUnreachable`,
    :class:`JoinRefused`, :class:`JoinBroken`, :class:`AlreadyThere` if the name belongs to another cluster,
    :class:`BadName`, :class:`Expired` if this machine's clock is too far ahead.
    """
    if isinstance(token, str):
        token = JoinToken.parse(token)
    known = _known_identity(base, name, token)
    running = known if known and _is_running_here(known) else None
    if token.expired(clock()):
        raise TokenExpired(
            f"the token expired {clock() - token.expires:.0f} s ago by this machine's clock.",
            "Use the latest token from `dsdp up` or `dsdp token` on the first machine, or check both clocks.",
        )
    key = known.key if known else new_key()
    # A client's certificate takes the name and roles of the node that it joins with, and is revoked with that node.
    keeps_client = name == CLIENT_NAME or (known is None and _has_client(base, token))
    client_key = None if keeps_client else _client_key(base, token)
    label = machine_name() if name == DEFAULT_NAME else name
    label = (running and certificate_name(running.certificate)) or label
    stream = await _reach(token)
    try:
        with trio.fail_after(EXCHANGE_SECONDS):
            joined = await _ask(stream, token, key, label, client_key)
    except trio.TooSlowError:
        raise JoinBroken(f"the join service did not respond within {EXCHANGE_SECONDS:g} s.", "Try again.") from None
    except (trio.BrokenResourceError, trio.ClosedResourceError) as fault:
        raise JoinBroken(
            f"the join service hung up: {explain('the service', fault).text}", "Ask for a new token."
        ) from fault
    finally:
        await trio.aclose_forcefully(stream)
    certificate, authority = _check(joined, token, key, joined.certificate)
    if running and certified_roles(certificate) != running.roles:
        raise AlreadyThere(
            "the token is for other roles than this machine's running node has; nothing was changed.",
            "With a new token, either stop the node first, or add a second node with --name.",
        )
    if client_key is not None and joined.client_certificate is not None:
        _keep_client(base, client_key, *_check(joined, token, client_key, joined.client_certificate))
    identity = renew_identity(known, certificate) if known else save_identity(base, name, key, certificate, authority)
    save_joined(identity.directory, dialable((joined.addresses or "").split(), ""))
    if clock() > identity.expires.timestamp():
        ahead = clock() - (certificate.not_valid_before_utc + CLOCK_SLACK).timestamp()
        raise Expired(
            f"this machine's clock is {ahead:.0f} s ahead of the clock of the machine that issued its certificate, "
            "so the new certificate has already expired.",
            "Set both clocks (for example: timedatectl set-ntp true).",
        )
    return identity


def _known_identity(base: Path, name: str, token: JoinToken) -> NodeIdentity | None:
    """The identity that this name has already, if the token can renew it.

    All that can be wrong on this machine is found here, before the token is spent.
    """
    directory = node_dir(base, name)
    try:
        known = load_identity(base, name, check=False)
    except NoIdentity:
        if directory.exists() and any(directory.iterdir()):
            raise AlreadyThere(f"{directory} already exists.", "Move it, or choose another --name.") from None
        return None
    if known.cluster_id != token.cluster:
        raise AlreadyThere(
            f"node {name!r} on this machine belongs to cluster {known.cluster_id.hex()}, "
            f"and the token is for {token.cluster.hex()}.",
            "Run `dsdp leave` first, or join under another --name to be in both clusters.",
        )
    return known


def _is_running_here(known: NodeIdentity) -> bool:
    """Return whether a node runs with this identity. Raises :class:`AlreadyThere` if it does on another machine."""
    try:
        return process_of(known.directory) is not None
    except NodeNotLocal as error:
        raise AlreadyThere(
            f"node {known.name!r} is running on {error.machine}, which shares this data directory; "
            "the token was not used.",
            "Join under another --name.",
        ) from None


def _has_client(base: Path, token: JoinToken) -> bool:
    """Return whether this machine has a valid client identity in the token's cluster, and a node beside it."""
    try:
        client = load_identity(base, CLIENT_NAME)
    except TrustError:
        return False
    return client.cluster_id == token.cluster and bool(node_names(base))


def _client_key(base: Path, token: JoinToken) -> PrivateKey | None:
    """The key of this machine's client, made where there is none; None: its client belongs to another cluster."""
    try:
        client = load_identity(base, CLIENT_NAME, check=False)
    except NoIdentity:
        return new_key()
    if client.cluster_id == token.cluster:
        return client.key
    log.warning(
        "this machine's client identity stays in cluster %s, so `dsdp run` and `dsdp status` still use that cluster. "
        "To move the whole machine, run `dsdp leave` and join again.",
        client.cluster_id.hex()[:8],
    )
    return None


def _keep_client(base: Path, key: PrivateKey, certificate: x509.Certificate, authority: x509.Certificate) -> None:
    try:
        renew_identity(load_identity(base, CLIENT_NAME, check=False), certificate)
    except NoIdentity:
        save_identity(base, CLIENT_NAME, key, certificate, authority)


def places_in(token: JoinToken) -> list[tuple[str, int]]:
    """Its addresses, as they are dialed."""
    return [place for address in token.addresses if (place := peer_address(from_token(address)))]


async def _reach(token: JoinToken) -> tls.Stream:
    async def dial(address: tuple[str, int]) -> tls.Stream:
        return await tls.connect_join(*address, token.authority, timeout=DIAL_SECONDS)

    failures: list[NodeError] = []
    if winner := await first_success(places_in(token), dial, failures.append, trio.aclose_forcefully):
        return winner[1]
    reasons = " ".join(fault.text for fault in failures)
    raise JoinUnreachable(
        f"cannot reach the join service at any of the token's addresses. {reasons}",
        "A token works once. If this one was used, or its dialog in the web UI was closed, get a new one. Otherwise"
        " check that `dsdp up` (or `dsdp token`) is still running there, that both machines are on one network, and"
        " that no firewall blocks the port. Across the internet, set that machine's public address with --advertise."
        + permission_hint(),
    )


async def _ask(
    stream: tls.Stream, token: JoinToken, key: PrivateKey, name: str, client_key: PrivateKey | None
) -> Joined:
    public, proof = _proof(token, key)
    client, client_proof = (None, None) if client_key is None else _proof(token, client_key)
    request = Join(
        secret_id=token.secret_id,
        secret=token.secret,
        public_key=public,
        proof=proof,
        name=name,
        client_key=client,
        client_proof=client_proof,
    )
    await stream.send_all(encode_message(0, request))
    try:
        answer = await receive_message(stream, Joined, Error)
    except PeerError as fault:
        raise JoinBroken(f"the join service's response is not valid: {fault}") from fault
    if isinstance(answer, Error):
        raise JoinRefused(f"the join service refused: {answer.text}")
    return answer


def machine_name() -> str:
    """What people call this machine, as far as it can name a node: in lists of machines each would be the default."""
    return name_of_host(socket.gethostname())


def _proof(token: JoinToken, key: PrivateKey) -> tuple[bytes, bytes]:
    """Public key and proof, as clause J-5 wants them."""
    public = spki_of(key.public_key())
    return public, sign(key, JOIN_CONTEXT, join_payload(token.secret_id, token.secret, public))


def _check(
    joined: Joined, token: JoinToken, key: PrivateKey, issued: bytes
) -> tuple[x509.Certificate, x509.Certificate]:
    """``issued`` and the authority's certificate, if they are what the token promised."""
    try:
        certificate = x509.load_der_x509_certificate(issued)
        authority = x509.load_der_x509_certificate(joined.authority)
        found, mine = certificate_node_id(authority), certificate_node_id(certificate)
    except (ValueError, UnsupportedKey) as fault:
        raise JoinBroken(f"the join service's response has no usable certificate: {fault}") from fault
    if found != token.authority or joined.cluster != token.cluster or found[:16] != token.cluster:
        raise JoinBroken("the join service's response is for another cluster than the token.")
    if mine != node_id_of(key.public_key()):
        raise JoinBroken("the join service issued a certificate for another key than this node's.")
    return certificate, authority
