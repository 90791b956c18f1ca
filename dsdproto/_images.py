"""Images in a prompt: their digests, and the model's view of them (spec/images.md).

A vision encoder turns an image into an embedding matrix, with one row per prompt position. On the wire, a request
(`Contract`) refers to the embeddings by digest. Within a node they are attached to it, and live as long as its session.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256

import numpy as np

from dsdproto.errors import LocalError, PeerError
from dsdproto.registry import MAX_IMAGE_ROWS, ErrorCode
from dsdproto.wire.messages import Contract, Image, ModelOffer

LABEL = b"dsdp-image-1"
MAX_MAGNITUDE = 0x4980
"""The bfloat16 bits of 2 ** 20. Infinity and NaN compare above it too."""
MIN_BYTES_PER_S = 125_000
"""The slowest transfer of embeddings that a leader waits for: 1 Mbit/s."""


def digest_of(height: int, width: int, hidden: int, data: bytes) -> bytes:
    """Return the 32-byte digest of an image's embeddings (clause IM-1)."""
    digest = sha256(LABEL + struct.pack(">III", height, width, hidden))
    digest.update(data)
    return digest.digest()


def in_range(data: bytes) -> bool:
    """Return whether all values are finite and below 2 ** 20 in magnitude (clause IM-4)."""
    return bool((np.frombuffer(data, "<u2") & 0x7FFF).max() < MAX_MAGNITUDE)


def make_image(position: int, height: int, width: int, data: bytes) -> Image:
    """Return the record of an image that starts at ``position`` of the prompt, with its embeddings attached.

    :param data: little-endian bfloat16, [height, width, hidden].

    Raises LocalError if ``data`` does not fit the grid, or has values that peers would refuse.
    """
    count = height * width
    if not 0 < count <= MAX_IMAGE_ROWS:
        raise LocalError(f"an image has 1 to {MAX_IMAGE_ROWS} rows, not {height} x {width}")
    if not data or len(data) % (2 * count):
        raise LocalError(f"{len(data)} bytes are not {height} x {width} rows of bfloat16")
    if not in_range(data):
        raise LocalError("the image's rows contain NaN, infinity or values of 2 ** 20 and above")
    hidden = len(data) // (2 * count)
    digest = digest_of(height, width, hidden, data)
    return Image(position=position, height=height, width=width, hidden=hidden, digest=digest, data=data)


def rows_of(contract: Contract) -> bytes:
    """Return the concatenated image embeddings that are attached to a request, for storage."""
    return b"".join([image.data or b"" for image in contract.images or ()])


def with_rows(contract: Contract, rows: bytes) -> Contract:
    """Attach the result of :func:`rows_of` to a decoded request. Raises LocalError if it does not match."""
    images = []
    offset = 0
    for image in contract.images or ():
        images.append(make_image(image.position, image.height, image.width, rows[offset : offset + image.size]))
        offset += image.size
    if offset != len(rows) or tuple(images) != (contract.images or ()):
        raise LocalError("the image rows do not match their digests")
    return replace(contract, images=tuple(images)) if images else contract


def without_rows(contract: Contract) -> Contract:
    """Return an equal request that keeps no embeddings in memory."""
    if not contract.images:
        return contract
    return replace(contract, images=tuple([replace(image, data=None) for image in contract.images]))


def transfer_timeout_s(contract: Contract) -> float:
    """Return the extra seconds that a peer gets to fetch a request's embeddings before it responds."""
    return sum([image.size for image in contract.images or ()]) / MIN_BYTES_PER_S


def check_images(contract: Contract, offer: ModelOffer) -> None:
    """Raise PeerError if a verifier's model cannot read the request's images (clause IM-2)."""
    for image in contract.images or ():
        if image.hidden != offer.image_hidden:
            reads = "no images" if offer.image_hidden is None else f"rows of {offer.image_hidden}, not {image.hidden}"
            text = f"the prompt has an image, but the verifier of {offer.name!r} reads {reads}"
            raise PeerError(ErrorCode.PARAMETERS_UNSUPPORTED, "IM-2", text)


class ImageToken(int):
    """One embedding vector of an image, as a token in the prefix that a target receives.

    Its value is derived from the image's digest, so every prefix cache tells pictures apart by comparing tokens
    (clause IM-6). The value lies above any vocabulary, so an engine without image support refuses it.
    """

    image: Image
    index: int
    """index of the embedding within the image"""
    placeholder: int
    """the token that the request's prompt has at this position"""

    def __new__(cls, image: Image, index: int, placeholder: int) -> ImageToken:
        value = b"\x01" + image.digest + struct.pack(">II", index, placeholder)
        token = super().__new__(cls, int.from_bytes(value))
        token.image = image
        token.index = index
        token.placeholder = placeholder
        return token

    def __reduce__(self) -> tuple[type, tuple[Image, int, int]]:
        return ImageToken, (self.image, self.index, self.placeholder)

    @property
    def row(self) -> bytes:
        """The embedding: little-endian bfloat16, [hidden]."""
        assert self.image.data is not None
        size = 2 * self.image.hidden
        return self.image.data[self.index * size : (self.index + 1) * size]


def with_images(tokens: Sequence[int], images: Sequence[Image]) -> tuple[int, ...]:
    """Return ``tokens`` with an :class:`ImageToken` in place of each placeholder of ``images``."""
    result = list(tokens)
    for image in images:
        for index, position in enumerate(image.span):
            result[position] = ImageToken(image, index, tokens[position])
    return tuple(result)


def with_placeholders(tokens: Sequence[int]) -> tuple[int, ...]:
    """Undo :func:`with_images`."""
    return tuple([token.placeholder if isinstance(token, ImageToken) else token for token in tokens])
