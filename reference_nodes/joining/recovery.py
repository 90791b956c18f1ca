"""Both sides of renewal without a link, for idle identities and certificates that TLS refuses (clause J-16)."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import trio
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding

from dsdproto.errors import DsdpError, PeerError
from dsdproto.identity import JOIN_CONTEXT, join_payload, node_id_from_spki, sign, spki_of
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Error, Join, Joined
from reference_nodes.joining.join_service import check_request, refusal
from reference_nodes.joining.join_wire import EXCHANGE_SECONDS, JoinBroken, JoinRefused, receive_message
from reference_nodes.network import tls
from reference_nodes.trust import Cluster, NodeIdentity, TrustError, issue
from reference_nodes.trust.authority import RECOVERY_PERIOD
from reference_nodes.trust.certificates import certificate_name, certificate_node_id, utc_now
from reference_nodes.trust.limits import certified_roles, fleet_of, is_recoverable, parent_node
from reference_nodes.trust.members import barred
from reference_nodes.trust.store import entries_for
from reference_nodes.trust.tokens import RETENTION_S

NO_SECRET_ID = bytes(8)
NO_SECRET = bytes(16)


def recovery_request(identity: NodeIdentity) -> Join:
    public_key = spki_of(identity.key.public_key())
    return Join(
        secret_id=NO_SECRET_ID,
        secret=NO_SECRET,
        public_key=public_key,
        proof=sign(identity.key, JOIN_CONTEXT, join_payload(NO_SECRET_ID, NO_SECRET, public_key)),
        name=identity.name,
        certificate=identity.certificate.public_bytes(Encoding.DER),
    )


async def request_certificate(identity: NodeIdentity, address: tuple[str, int]) -> x509.Certificate:
    """Return a new certificate from the CA's node at ``address``. Raises NodeError."""
    stream = await tls.connect_join(*address, certificate_node_id(identity.authority))
    try:
        with trio.fail_after(EXCHANGE_SECONDS):
            await stream.send_all(encode_message(0, recovery_request(identity)))
            answer = await receive_message(stream, Joined, Error)
        if isinstance(answer, Error):
            raise JoinRefused(f"the first machine refused: {answer.text}")
        assert isinstance(answer, Joined)
        certificate = x509.load_der_x509_certificate(answer.certificate)
    except (trio.TooSlowError, trio.BrokenResourceError, PeerError, ValueError) as error:
        raise JoinBroken(f"the first machine sent no certificate: {error!r}") from error
    finally:
        await trio.aclose_forcefully(stream)
    if not replace(identity, certificate=certificate).valid:
        raise JoinBroken("the clocks of this machine and the first one disagree.", "Set both clocks.")
    return certificate


def answer_recovery(cluster: Cluster, request: Join) -> Joined:
    """Reissue the request's certificate with the same key, name and restrictions. Raises PeerError(JOIN_REFUSED)."""
    check_request(request)
    try:
        old = x509.load_der_x509_certificate(request.certificate or b"")
        old.verify_directly_issued_by(cluster.certificate)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion):
        raise refusal("J-5", "this cluster did not issue the certificate") from None
    try:
        _check_renewable(cluster, old, request.public_key)
        name = certificate_name(old) or request.name
        new = issue(cluster, request.public_key, name, roles=certified_roles(old), client_of=parent_node(old))
    except (DsdpError, OSError) as error:
        raise refusal("J-6", str(error)) from None
    return Joined(
        certificate=new.public_bytes(Encoding.DER),
        authority=cluster.certificate.public_bytes(Encoding.DER),
        cluster=cluster.cluster_id,
    )


def _check_renewable(cluster: Cluster, old: x509.Certificate, public_key: bytes) -> None:
    if certificate_node_id(old) != node_id_from_spki(public_key):
        raise TrustError("the certificate belongs to another key.")
    if fleet_of(old) is not None:
        raise TrustError("a fleet machine needs its fleet's token.")
    if entries_for(old) & barred(cluster):
        raise TrustError("the node is revoked or denied.")
    # After this period the list may have dropped a revoked node.
    period = RECOVERY_PERIOD if is_recoverable(old) else timedelta(seconds=RETENTION_S)
    if utc_now() > old.not_valid_after_utc + period:
        raise TrustError(f"the certificate expired over {period.days} days ago, so the node needs a new token.")
