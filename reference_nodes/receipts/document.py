"""The receipt and its file format: JSON with `format: 1`, byte strings in hexadecimal, certificates in PEM."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields, replace
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from dsdproto._images import rows_of, with_rows
from dsdproto.errors import DsdpError, NodeError
from dsdproto.session import parameters_of
from dsdproto.wire.codec import decode_payload, encode_payload
from dsdproto.wire.messages import Contract, End, Image, Sampling, Stretch
from reference_nodes.sessions import Session

FORMAT = 1
BYTES = ("vocabulary_digest", "profile", "parameters")
"""Contract fields that are stored in hexadecimal."""
LISTS = ("prompt", "stop_tokens")
IMAGE_SHAPE = ("position", "height", "width", "hidden")
EXACT = (1 << 53) - 1
"""The largest integer that every JSON parser represents exactly (RFC 8259, section 6)."""


class NoReceipt(NodeError):
    """The leader returned no receipt for a response."""

    code = "no-receipt"


class BadReceipt(NodeError):
    """The receipt is malformed or fails verification."""

    code = "bad-receipt"


@dataclass(frozen=True, slots=True)
class Receipt:
    """A response with everything needed to verify it."""

    contract: Contract
    """The prompt, seed and sampling parameters."""
    tokens: tuple[int, ...]
    """The response's tokens."""
    model: str
    profile: bytes
    """The 32-byte digest of the numeric profile."""
    profile_text: str
    stretches: tuple[Stretch, ...]
    """The verifiers' signatures, each over a consecutive range of tokens."""
    authority: x509.Certificate
    """The certificate of the cluster's certificate authority (CA)."""

    def document(self) -> dict[str, Any]:
        """Return the receipt as a JSON object."""
        contract, seed = asdict(self.contract), self.contract.sampling.seed
        contract |= {name: value.hex() for name in BYTES if (value := contract[name]) is not None}
        contract |= {name: list(contract[name]) for name in LISTS}
        # A receipt for text has no `images`.
        if images := contract.pop("images"):
            contract["images"] = [
                {**{name: image[name] for name in IMAGE_SHAPE}, "digest": image["digest"].hex()} for image in images
            ]
        return {
            "format": FORMAT,
            "model": self.model,
            "profile": self.profile.hex(),
            "profile_text": self.profile_text,
            "contract": contract,
            # JSON readers may round the contract's numeric seed.
            **({"seed": str(seed)} if seed > EXACT else {}),
            **({"image_rows": base64.b64encode(rows_of(self.contract)).decode()} if images else {}),
            "tokens": list(self.tokens),
            "signed": [
                {
                    "position": each.position,
                    "signed_at": each.signed_at,
                    "signature": each.signature.hex(),
                    "certificate": _pem(x509.load_der_x509_certificate(each.certificate)),
                }
                for each in self.stretches
            ],
            "authority": _pem(self.authority),
        }

    @classmethod
    def parse(cls, document: Any) -> Receipt:
        """Parse the output of :meth:`document`. Raises :class:`BadReceipt`."""
        if not isinstance(document, Mapping) or document.get("format") != FORMAT:
            found = document.get("format") if isinstance(document, Mapping) else None
            raise BadReceipt(f"this is not a receipt of format {FORMAT}: its format is {found!r}.")
        try:
            document = _whole_numbers(document)
            contract = _contract(document["contract"], document.get("seed"))
            contract = with_rows(contract, base64.b64decode(document.get("image_rows", ""), validate=True))
            stretches = tuple(_stretch(each) for each in document["signed"])
            tokens = document["tokens"]
            if not all(type(token) is int and 0 <= token < contract.vocabulary_size for token in tokens):
                raise ValueError("`tokens` contains a value that is not a token of the vocabulary")
            return cls(
                contract,
                tuple(tokens),
                _text(document["model"]),
                bytes.fromhex(document["profile"]),
                _text(document["profile_text"]),
                stretches,
                x509.load_pem_x509_certificate(document["authority"].encode()),
            )
        except KeyError as fault:
            raise BadReceipt(f"the receipt cannot be read: {fault} is missing.") from fault
        except (DsdpError, ValueError, TypeError, AttributeError, OverflowError, RecursionError) as fault:
            raise BadReceipt(f"the receipt cannot be read: {fault}.") from fault


def receipt_of(session: Session, authority: x509.Certificate | None) -> Receipt:
    """Return the receipt of a finished session that requested one. Raises :class:`NoReceipt`.

    :param authority: the cluster's CA certificate.
    """
    # After a reconnect, the new session has generated and signed the whole stream.
    result, started = session.result, session.last_opened
    if result is None or started is None or result.receipt is None or authority is None:
        raise NoReceipt("the leader returned no receipt for this response.")
    return Receipt(
        session.contract,
        session.tokens,
        started.model,
        started.profile,
        started.profile_text,
        result.receipt,
        authority,
    )


def _whole_numbers(value: Any) -> Any:
    """Recursively convert integral floats to int. Programs with only binary64 numbers may write 5 as 5.0."""
    if isinstance(value, Mapping):
        return {name: _whole_numbers(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_whole_numbers(each) for each in value]
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _contract(document: Mapping[str, Any], seed: Any) -> Contract:
    """Parse a contract. ``seed`` is the decimal string that the file has for a seed above :data:`EXACT`.

    Raises KeyError, ValueError, TypeError, OverflowError, DsdpError.
    """
    known = {field.name for field in fields(Contract)}
    if unknown := sorted(set(document) - known):
        raise ValueError(f"the receipt's request parameters (`contract`) have the unknown field {unknown[0]!r}")
    values = {name: document[name] for name in known - {"images"}}
    if (images := document.get("images")) is not None:
        values["images"] = tuple(Image(**{**each, "digest": bytes.fromhex(each["digest"])}) for each in images)
    values |= {name: bytes.fromhex(values[name]) for name in BYTES if values[name] is not None}
    values |= {name: tuple(values[name]) for name in LISTS}
    sampling = Sampling(**values["sampling"])
    if seed is not None:
        if float(int(_text(seed))) != float(sampling.seed):
            raise ValueError("the receipt's `seed` differs from the seed in its request parameters (`contract`)")
        sampling = replace(sampling, seed=int(seed))
    contract = Contract(**{**values, "sampling": sampling})
    contract = decode_payload(Contract, encode_payload(contract))
    parameters_of(contract)
    return contract


def _stretch(document: Mapping[str, Any]) -> Stretch:
    """Parse one signed token range. Raises KeyError, ValueError, TypeError, DsdpError."""
    certificate = x509.load_pem_x509_certificate(document["certificate"].encode())
    stretch = Stretch(
        certificate=certificate.public_bytes(Encoding.DER),
        position=document["position"],
        signed_at=document["signed_at"],
        signature=bytes.fromhex(document["signature"]),
    )
    encode_payload(End(finish=0, position=0, digest=bytes(32), receipt=(stretch,)))  # checks the wire format's limits
    return stretch


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError(f"{value!r} is not a string")
    value.encode()  # JSON can contain a lone surrogate, which raises a ValueError here
    return value


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(Encoding.PEM).decode()
