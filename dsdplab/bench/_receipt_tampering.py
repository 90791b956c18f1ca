"""Tamper with one field of a receipt or one weight of a model, to test whether `dsdp check` detects it."""

from __future__ import annotations

import copy
import random
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from dsdproto.identity import stretch_payload
from dsdproto.session import chain_of
from dsdproto.wire.messages import Stretch
from reference_nodes.receipts import BadReceipt, CannotCheck, Receipt, check_signatures, replay
from reference_nodes.runtime.offers import LoadedTarget
from reference_nodes.trust.receipt_signer import NodeNotary

CHANGES = ("token", "token, signed anew", "seed", "parameter")


def tamper(receipt: Receipt, what: str, rng: random.Random, notary: NodeNotary) -> Receipt:
    """Return the receipt with one of :data:`CHANGES` applied. ``notary`` signs on behalf of a lying verifier."""
    if what.startswith("token"):
        tokens, index = list(receipt.tokens), rng.randrange(len(receipt.tokens))
        size = receipt.contract.vocabulary_size
        stop_ids = receipt.contract.stop_tokens  # text after one would be detected without running the model
        tokens[index] = rng.choice([token for token in range(size) if token != tokens[index] and token not in stop_ids])
        forged = replace(receipt, tokens=tuple(tokens))
        return forged if what == "token" else signed(forged, notary)
    document = copy.deepcopy(receipt.document())
    contract, sampling = document["contract"], document["contract"]["sampling"]
    if what == "seed":
        sampling["seed"] = (sampling["seed"] + 1 + rng.randrange(1 << 32)) % (1 << 64)
        return Receipt.parse(document)
    name = rng.choice(("temperature", "top_k", "max_tokens"))
    fields = contract if name == "max_tokens" else sampling
    fields[name] += 1 + rng.randrange(100)
    return Receipt.parse(document)


def signed(receipt: Receipt, notary: NodeNotary) -> Receipt:
    """Return the receipt with one valid signature over all its tokens, whether or not they are correct."""
    chain = chain_of(receipt.contract, receipt.tokens)
    start = len(receipt.contract.prompt)
    payload = stretch_payload(chain.digest_at(0), receipt.profile, start, chain.position, chain.digest)
    signed_at, signature = notary.sign(payload)
    signed_range = Stretch(
        certificate=notary.certificate, position=chain.position, signed_at=signed_at, signature=signature
    )
    result = replace(receipt, stretches=(signed_range,), authority=notary.identity.authority)
    check_signatures(result)
    return result


def is_rejected(receipt: Receipt, target: LoadedTarget) -> bool:
    """Return whether `dsdp check` would reject the receipt."""
    try:
        check_signatures(receipt)
        return replay(receipt, target) is not None
    except (BadReceipt, CannotCheck):
        return True


@contextmanager
def broken_copy(folder: Path, room: Path, rng: random.Random) -> Iterator[Path]:
    """Yield a copy of a model directory with one weight's sign flipped.

    The copy is made under the scratch directory ``room``.
    Changing a low-order bit instead could be lost in rounding, leaving the model unchanged.
    """
    copied = room / "changed"
    shutil.copytree(folder, copied)
    try:
        weights = max(copied.glob("*.safetensors"), key=lambda file: file.stat().st_size)
        with weights.open("r+b") as file:
            first = 8 + int.from_bytes(file.read(8), "little")
            # This is the most significant byte for both 2-byte and 4-byte floats.
            index = first + 4 * rng.randrange((weights.stat().st_size - first) // 4) + 3
            file.seek(index)
            (byte,) = file.read(1)
            file.seek(index)
            file.write(bytes([byte ^ 0x80]))
        yield copied
    finally:
        shutil.rmtree(copied)
