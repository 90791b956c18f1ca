"""Automatic certificate renewal: in a certificate's last month, a node requests a new one (clause J-12).

The machine that ran `dsdp init` has the key of the cluster's certificate authority (CA). A node there renews its own
certificate, and serves other machines' requests over their existing links. A new certificate on disk is loaded while
the node runs, whoever wrote it; open links are not affected. A fleet machine (one that joined with a multi-use token)
renews halfway through its certificate's lifetime, and rejoins with its token if that fails (clause FL-4).

Identities without a link, such as the machine's client or an expired node, ask the CA directly (clause J-16).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from dsdproto.errors import DsdpError, NodeError
from dsdproto.identity import node_id_of, node_id_text, spki_of
from dsdproto.registry import Feature
from dsdproto.wire.messages import Renew, Renewed
from reference_nodes.addresses import address_text, peer_address
from reference_nodes.joining.join import JoinError, JoinUnreachable, join
from reference_nodes.joining.recovery import request_certificate
from reference_nodes.local.terminal_output import one_line
from reference_nodes.network.browsing import announced_nodes, discovery_interfaces
from reference_nodes.network.happy_eyeballs import first_success
from reference_nodes.network.known_addresses import load_all_known, local_addresses_and_interfaces
from reference_nodes.network.log_once import LogOnce
from reference_nodes.paths import cluster_dir, replace_file
from reference_nodes.trust import (
    Cluster,
    NodeIdentity,
    issue,
    load_cluster,
    load_identity,
    read_identity,
    renew_identity,
)
from reference_nodes.trust.certificates import certificate_name, load_public_key, utc_now
from reference_nodes.trust.home import local_identities
from reference_nodes.trust.limits import certified_roles, fleet_of, parent_node
from reference_nodes.trust.members import DENIED, barred, denied
from reference_nodes.trust.tokens import TokenExhausted, load_token

if TYPE_CHECKING:  # Every command imports this module, and most need no node.
    from reference_nodes.running import Node

log = logging.getLogger("dsdp.renewal")

CHECK_INTERVAL_S = 60.0
"""Maximum seconds between certificate checks."""
RETRY_AFTER_S = 3600.0
"""Maximum seconds before an unanswered renewal request is repeated."""
MIN_CHECKS_PER_WINDOW = 16
"""Minimum number of checks during a certificate's renewal window."""
CLOCK_POLL_S = 5.0
"""Seconds between reads of the wall clock, which can jump at any time."""
BROWSE_S = 2.0
"""Seconds to discover nodes with multicast DNS."""
MAX_DISCOVERED = 256
"""Maximum announced addresses to ask, since anybody can announce one (clause SEC-2)."""
MIN_CERTIFICATE_AGE = timedelta(days=1)
"""A certificate younger than this is not replaced, which limits the load on the CA."""


class Renewal:
    """Keeps a node's certificate valid.

    :param use: called with the renewed identity, which new links use from then on.
    """

    def __init__(self, node: Node, use: Callable[[NodeIdentity], None]) -> None:
        self._node, self._use = node, use
        self._requested_at = self._joined = -RETRY_AFTER_S
        self._log_once = LogOnce(log)

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            if self._node.config.host is not None or self._node.config.follow is not None:
                nursery.start_soon(self._renew_machine)
            await self._renew_node()

    async def _renew_machine(self) -> None:
        """Renew all of this machine's identities in the cluster, running or not."""
        own = self._node.identity
        assert own is not None
        checked = utc_now()
        interval = 0.0
        while True:
            await trio.sleep(CLOCK_POLL_S)
            if 0 <= (utc_now() - checked).total_seconds() < interval:
                continue
            checked = utc_now()
            interval = RETRY_AFTER_S
            try:
                found = await trio.to_thread.run_sync(local_identities, _base(own), own.cluster_id)
            except OSError as error:
                self._log_once(logging.WARNING, f"cannot read this machine's identities: {error}")
                continue
            for identity in (each for each in found if each.needs_renewal and not each.in_fleet):
                try:
                    await renew(identity, self._peer_addresses())
                    await self._node.peers.tell_change()  # Wakes the task that loads new certificates.
                except (NodeError, OSError) as error:
                    self._log_once(logging.WARNING, f"cannot renew the certificate of {identity.name!r}: {error}")
                    if identity.node_id == own.node_id and not identity.valid:
                        interval = CHECK_INTERVAL_S

    def _peer_addresses(self) -> list[str]:
        announced = self._node.peers.announced.values()
        discovered = (address_text(host, peer.port) for peer in announced for host in peer.addresses)
        return [*self._node.config.peers, *islice(discovered, MAX_DISCOVERED)]

    async def _renew_node(self) -> None:
        while True:
            identity, token = self._node.identity, self._node.config.token
            assert identity is not None
            step = identity.renew_before.total_seconds() / MIN_CHECKS_PER_WINDOW
            if token is not None and trio.current_time() >= self._joined + min(CHECK_INTERVAL_S, step):
                self._joined = trio.current_time()
                await rejoin_if_overdue(identity, token)
            try:
                await trio.to_thread.run_sync(self._refresh_certificate)
            except (NodeError, OSError) as error:
                log.warning("cannot renew or reload this node's certificate: %s", error)
            identity = self._node.identity
            retry_s = min(RETRY_AFTER_S, step)
            if identity is not None and identity.expires_soon() and trio.current_time() >= self._requested_at + retry_s:
                self._request_renewal(identity)
            with trio.move_on_after(min(CHECK_INTERVAL_S, step)):
                await self._node.peers.wait_for_change()

    def _refresh_certificate(self) -> None:
        """Renew the certificate if it is due and the CA is on this machine, then load any new one from disk."""
        identity = self._node.identity
        assert identity is not None
        if identity.needs_renewal and (cluster := authority_of(identity)) is not None:
            renew_here(cluster, identity)
        found = read_identity(identity.directory)
        if found.certificate != identity.certificate:
            level = logging.INFO if found.in_fleet else logging.WARNING
            log.log(level, "this node has a new certificate, valid until %s", f"{found.expires:%Y-%m-%d}")
            self._node.identity = found
            self._use(found)

    def _request_renewal(self, identity: NodeIdentity) -> None:
        """Request renewal from all peers, since any of them may hold the CA."""
        name = certificate_name(identity.certificate) or identity.name
        request = Renew(name=name, public_key=spki_of(identity.key.public_key()))
        for link in self._node.peers.links.values():
            if link.up and Feature.RENEWAL in link.features:
                link.send(0, request)
                self._requested_at = trio.current_time()

    def take(self, peer_id: bytes, message: Any) -> Any:
        """Handle a renewal message from a peer. Return the response, or None."""
        match message:
            case Renew():
                return Renewed(certificate=self._issue(peer_id, message))
            case Renewed(certificate=bytes(der)):
                self._take_certificate(der)
        return None

    def _issue(self, peer_id: bytes, request: Renew) -> bytes | None:
        """Issue a DER certificate for a peer. Return None if the CA is not on this machine or the peer is refused."""
        identity = self._node.identity
        cluster = None if identity is None else authority_of(identity)
        if cluster is None:
            return None
        who = node_id_text(peer_id)
        try:
            if node_id_of(load_public_key(request.public_key)) != peer_id or peer_id in barred(cluster):
                log.warning(
                    "not renewing the certificate of %s: it is revoked or denied, or sent another node's key", who
                )
                return None
            if (link := self._node.peers.any_link(peer_id)) is None or link.certificate is None:
                certificate = issue(cluster, request.public_key, request.name)  # A direct call, not a linked peer.
            else:
                certificate = _reissue(cluster, link.certificate, request.name, link.address)
        except (NodeError, DsdpError, OSError) as error:
            log.warning("not renewing the certificate of %s: %s", who, error)
            return None
        log.info("renewed the certificate of %s (%s)", who, request.name)
        return certificate.public_bytes(Encoding.DER)

    def _take_certificate(self, der: bytes) -> None:
        identity = self._node.identity
        assert identity is not None
        try:
            certificate = x509.load_der_x509_certificate(der)
            if certificate.not_valid_after_utc > identity.expires and replace(identity, certificate=certificate).valid:
                renew_identity(identity, certificate)  # raises BadIdentity for a different key or CA
                self._refresh_certificate()
        except (ValueError, NodeError, OSError) as error:
            log.warning("a peer sent an unusable certificate: %s", error)


def authority_of(identity: NodeIdentity) -> Cluster | None:
    """Return the CA of the identity's cluster if it is stored on this machine, or else None."""
    try:
        cluster = load_cluster(cluster_dir(_base(identity)))
    except (NodeError, OSError):
        return None
    return cluster if cluster.cluster_id == identity.cluster_id else None


def renew_here(cluster: Cluster, identity: NodeIdentity) -> NodeIdentity:
    """Renew the certificate of an identity on the CA's own machine, unless it was issued recently."""
    if identity.valid and utc_now() - identity.certificate.not_valid_before_utc < MIN_CERTIFICATE_AGE:
        return identity
    return renew_identity(identity, _reissue(cluster, identity.certificate, identity.name, ""))


async def renew(identity: NodeIdentity, peers: Iterable[str]) -> NodeIdentity:
    """Renew an identity at the CA: on this machine, at one of ``peers``, or at an address that a local node saved.

    Raises :class:`JoinUnreachable` if the CA is at none of them; otherwise NodeError, OSError.
    """
    if (cluster := authority_of(identity)) is not None:
        return await trio.to_thread.run_sync(renew_here, cluster, identity)
    own = {address for known in load_all_known(identity) for address in known.own}
    others = dict.fromkeys(each for each in (*local_addresses_and_interfaces(identity)[0], *peers) if each not in own)
    errors: list[NodeError] = []
    addresses = filter(None, map(peer_address, others))
    if winner := await first_success(addresses, partial(request_certificate, identity), errors.append):
        return renew_identity(identity, winner[1])
    unreachable = JoinUnreachable("the first machine, which issues certificates, cannot be reached.")
    raise next((error for error in errors if isinstance(error, JoinError)), unreachable)


async def recover(
    base: Path, name: str, peers: Sequence[str], interfaces: Sequence[str], mdns: bool
) -> Exception | None:
    """Try to renew an identity before its use. Log and return a failure; loading it raises what is still wrong."""
    try:
        identity = load_identity(base, name, check=False)
        try:
            await renew(identity, peers)
        except JoinUnreachable:
            if not mdns:
                raise
            places = discovery_interfaces(interfaces, identity)
            nodes = await announced_nodes(places, identity.cluster_id, trio.move_on_after(BROWSE_S))
            await renew(identity, islice(chain(*nodes), MAX_DISCOVERED))
    except (NodeError, OSError) as error:
        log.warning("cannot renew the certificate of %r: %s", name, one_line(str(error)))
        return error
    return None


def _reissue(cluster: Cluster, old: x509.Certificate, name: str, address: str) -> x509.Certificate:
    """Reissue a certificate with the same key and restrictions (clauses RC-3, FL-4). Raises NodeError, OSError."""
    key, fleet = old.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo), fleet_of(old)
    if fleet is None:
        return issue(cluster, key, name, roles=certified_roles(old), client_of=parent_node(old))
    if (token := load_token(cluster, fleet)) is None:
        raise TokenExhausted(f"the node's multi-use join token {fleet} no longer exists; rejoin with a new token.")
    return token.seat(key, name, address, time.time())


async def rejoin_if_overdue(identity: NodeIdentity, token: str) -> NodeIdentity:
    """Rejoin with ``token`` if a fleet certificate is still not renewed halfway through its renewal window."""
    if identity.in_fleet and identity.expires - utc_now() < identity.renew_before / 2:
        try:
            return await join(token, _base(identity), identity.name)
        except (DsdpError, OSError) as error:
            log.warning("the certificate expires at %s UTC, and rejoining failed: %s", identity.expires.time(), error)
    return identity


def identities(base: Path) -> Iterator[NodeIdentity]:
    """Yield all identities on this machine, including expired ones."""
    for directory in sorted((base / "nodes").glob("*")):
        if (directory / "node.key").exists():
            yield load_identity(base, directory.name, check=False)


def deny(cluster: Cluster, node_id: bytes) -> None:
    """Permanently refuse to renew this node's certificate over a link."""
    ids = sorted(node_id_text(each) for each in denied(cluster) | {node_id})
    replace_file(cluster.directory / DENIED, "".join(f"{each}\n" for each in ids).encode(), 0o644)


def _base(identity: NodeIdentity) -> Path:
    return identity.directory.parent.parent
