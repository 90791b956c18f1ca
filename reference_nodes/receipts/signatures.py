"""Verify a receipt's certificates against the cluster's certificate authority, and its signatures over the tokens.

A receipt is a signed record of a request and its response. Each verifier signs the range of tokens that it produced,
including the digest of the hash chain at the end of that range.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import sha256

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from dsdproto.errors import DsdpError
from dsdproto.identity import RECEIPT_CONTEXT, load_spki, node_id_of, spki_of, stretch_payload, verify
from dsdproto.registry import Role
from dsdproto.session import chain_of, finish_at
from reference_nodes.receipts.document import BadReceipt, Receipt
from reference_nodes.trust.certificates import check_node_certificate
from reference_nodes.trust.limits import certified_roles

NO_LIMIT = 1 << 62


@dataclass(frozen=True, slots=True)
class Signer:
    """A verifier and the response tokens that it signed: ``first`` to ``last``, 1-based and inclusive."""

    node_id: bytes
    first: int
    last: int
    signed_at: datetime


def check_signatures(receipt: Receipt) -> list[Signer]:
    """Check everything that does not need the model, and return the signers. Raises :class:`BadReceipt`."""
    if not receipt.stretches:
        raise BadReceipt("this receipt is not signed.")
    if any(receipt.profile) and sha256(receipt.profile_text.encode()).digest() != receipt.profile:
        raise BadReceipt("the receipt's description of the model and engine does not hash to its `profile` digest.")
    contract, prompt = receipt.contract, len(receipt.contract.prompt)
    for number, token in enumerate(receipt.tokens[:-1], 1):
        if finish_at(contract, prompt + number, token, NO_LIMIT) is not None:
            raise BadReceipt(f"the receipt's response continues after token {number}, which meets a stop condition.")
    authority = receipt.authority
    _check_issued(authority, authority, "the CA certificate")
    chain, start, signers = chain_of(contract, receipt.tokens), prompt, []
    for signed_range in receipt.stretches:
        if not start < signed_range.position <= chain.position:
            raise BadReceipt(
                f"a signature in the receipt covers positions {start} to {signed_range.position}, "
                f"a range that is empty or exceeds the {chain.position} tokens of prompt and response."
            )
        certificate = x509.load_der_x509_certificate(signed_range.certificate)
        covered = f"tokens {start - prompt + 1} to {signed_range.position - prompt}"
        _check_issued(certificate, authority, f"the certificate for {covered}")
        check_node_certificate(certificate)
        if (roles := certified_roles(certificate)) is not None and Role.VERIFIER not in roles:
            raise BadReceipt(f"{covered} were signed by a node that is not certified as a verifier.")
        signed_at = _time(signed_range.signed_at)
        if not certificate.not_valid_before_utc <= signed_at <= certificate.not_valid_after_utc:
            raise BadReceipt(f"{covered} were signed on {signed_at:%Y-%m-%d}, when the certificate was not valid.")
        digests = (
            chain.digest_at(0),
            receipt.profile,
            start,
            signed_range.position,
            chain.digest_at(signed_range.position),
        )
        payload = stretch_payload(*digests) + signed_range.signed_at.to_bytes(8, "big")
        try:
            key = load_spki(spki_of(certificate.public_key()))  # type: ignore[arg-type]  # rejects other key types
        except DsdpError as fault:
            raise BadReceipt(f"the certificate for {covered}: {fault}.") from fault
        if not verify(key, RECEIPT_CONTEXT, payload, signed_range.signature):
            raise BadReceipt(f"the signature of {covered} does not match the receipt's prompt, parameters and tokens.")
        signers.append(Signer(node_id_of(key), start - prompt + 1, signed_range.position - prompt, signed_at))
        start = signed_range.position
    if start != chain.position:
        raise BadReceipt(f"the receipt is incomplete: the tokens from number {start - prompt + 1} on are not signed.")
    return signers


def _check_issued(certificate: x509.Certificate, authority: x509.Certificate, what: str) -> None:
    try:
        certificate.verify_directly_issued_by(authority)
    except (InvalidSignature, ValueError, TypeError) as fault:
        raise BadReceipt(f"{what} was not issued by the cluster's certificate authority.") from fault


def _time(seconds: int) -> datetime:
    try:
        return datetime.fromtimestamp(seconds, UTC)
    except (OverflowError, ValueError, OSError) as fault:
        raise BadReceipt(f"the signing time, {seconds} seconds after 1970, is out of range.") from fault
