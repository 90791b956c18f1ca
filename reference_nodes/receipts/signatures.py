"""Who signed an answer: certificates up to the cluster's authority, and signatures over the very tokens."""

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
from reference_nodes.trust._limits import certified_roles
from reference_nodes.trust.certificates import check_node_certificate

NO_LIMIT = 1 << 62


@dataclass(frozen=True, slots=True)
class Signer:
    """A verifier, and the tokens of the answer that it vouches for: numbers ``first`` to ``last``, from 1 on."""

    node_id: bytes
    first: int
    last: int
    signed_at: datetime


def check_signatures(receipt: Receipt) -> list[Signer]:
    """Everything that can be checked without the model. Raises :class:`BadReceipt`."""
    if not receipt.stretches:
        raise BadReceipt("nobody signed this receipt.")
    if any(receipt.profile) and sha256(receipt.profile_text.encode()).digest() != receipt.profile:
        raise BadReceipt("the text of the numeric profile is not that of its digest.")
    contract, prompt = receipt.contract, len(receipt.contract.prompt)
    for number, token in enumerate(receipt.tokens[:-1], 1):
        if finish_at(contract, prompt + number, token, NO_LIMIT) is not None:
            raise BadReceipt(f"the answer goes on behind token {number}, which ends it.")
    authority = receipt.authority
    _check_issued(authority, authority, "the certificate of the authority")
    chain, start, signers = chain_of(contract, receipt.tokens), prompt, []
    for stretch in receipt.stretches:
        if not start < stretch.position <= chain.position:
            raise BadReceipt(f"a signature covers positions {start} to {stretch.position}, of {chain.position}.")
        certificate = x509.load_der_x509_certificate(stretch.certificate)
        covered = f"tokens {start - prompt + 1} to {stretch.position - prompt}"
        _check_issued(certificate, authority, f"the certificate for {covered}")
        check_node_certificate(certificate)
        if (roles := certified_roles(certificate)) is not None and Role.VERIFIER not in roles:
            raise BadReceipt(f"{covered} were signed by a node that may not verify.")
        signed_at = _time(stretch.signed_at)
        if not certificate.not_valid_before_utc <= signed_at <= certificate.not_valid_after_utc:
            raise BadReceipt(f"{covered} were signed on {signed_at:%Y-%m-%d}, when the certificate was not valid.")
        digests = chain.digest_at(0), receipt.profile, start, stretch.position, chain.digest_at(stretch.position)
        payload = stretch_payload(*digests) + stretch.signed_at.to_bytes(8, "big")
        try:
            key = load_spki(spki_of(certificate.public_key()))  # type: ignore[arg-type]  # which says what it is not
        except DsdpError as fault:
            raise BadReceipt(f"the certificate for {covered}: {fault}.") from fault
        if not verify(key, RECEIPT_CONTEXT, payload, stretch.signature):
            raise BadReceipt(f"the signature of {covered} is not of this prompt, these parameters and these tokens.")
        signers.append(Signer(node_id_of(key), start - prompt + 1, stretch.position - prompt, signed_at))
        start = stretch.position
    if start != chain.position:
        raise BadReceipt(f"nobody signed the tokens from number {start - prompt + 1} on.")
    return signers


def _check_issued(certificate: x509.Certificate, authority: x509.Certificate, what: str) -> None:
    try:
        certificate.verify_directly_issued_by(authority)
    except (InvalidSignature, ValueError, TypeError) as fault:
        raise BadReceipt(f"{what} was not issued by the cluster's authority.") from fault


def _time(seconds: int) -> datetime:
    try:
        return datetime.fromtimestamp(seconds, UTC)
    except (OverflowError, ValueError, OSError) as fault:
        raise BadReceipt(f"it was signed {seconds} seconds after 1970, which is no time.") from fault
