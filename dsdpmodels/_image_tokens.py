"""Validate and embed the image tokens of a prefix. An image spans several positions, with an embedding row for each.

Image tokens exceed 64 bits, so an array of tokens has the dtype `object` if it contains any.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from dsdpmodels.base import BadRequest
from dsdpmodels.files.safetensors_files import from_bf16
from dsdproto._images import ImageToken


def as_token(token: int) -> int:
    """Convert a NumPy integer to `int`, and leave an image token intact."""
    return token if isinstance(token, int) else int(token)


def rows_after(token: int) -> int:
    """Return how many rows of its image follow this token; 0 for text."""
    return len(token.image.span) - 1 - token.index if isinstance(token, ImageToken) else 0


def rest_of_span(token: int) -> list[int]:
    """Return the tokens of those rows."""
    if not isinstance(token, ImageToken):
        return []
    indexes = range(token.index + 1, len(token.image.span))
    return [ImageToken(token.image, index, token.placeholder) for index in indexes]


def whole_spans(tokens: Sequence[int], length: int) -> int:
    """Round `length` down, so that `tokens[:length]` does not end inside a span."""
    last = tokens[length - 1] if length else 0
    return length - 1 - last.index if isinstance(last, ImageToken) and rows_after(last) else length


def check_spans(tokens: Sequence[int], previous: int, hidden: int, max_rows: int) -> None:
    """Raise BadRequest unless the images in `tokens` fit the model, and have their rows in order.

    :param previous: the token before them, or any text token at the start of a prefix.
    """
    for token in tokens:
        found = (token.image.digest, token.index) if isinstance(token, ImageToken) and token.index else None
        expected = None
        if isinstance(previous, ImageToken) and rows_after(previous):
            expected = previous.image.digest, previous.index + 1
        if found != expected:
            raise BadRequest("an image's rows must be complete and in order before another token follows")
        if isinstance(token, ImageToken):
            image = token.image
            if image.hidden != hidden:
                raise BadRequest(f"the image's rows have {image.hidden} values, but this model reads {hidden}")
            if len(image.data or b"") != image.size:
                raise BadRequest("the image's rows are not attached to its record")
            if len(image.span) > max_rows:
                raise BadRequest(f"the image has {len(image.span)} rows, but this model reads at most {max_rows}")
        previous = token


def detach_rows(tokens: np.ndarray) -> np.ndarray:
    """Replace each image token by the bytes of its row, which do not keep the whole image in memory."""
    if not tokens.dtype.hasobject:
        return tokens
    return np.array([token.row if isinstance(token, ImageToken) else token for token in tokens], object)


def text_ids(tokens: np.ndarray, filler: int) -> np.ndarray:
    """Return integer token ids, with `filler` in place of image rows."""
    if not tokens.dtype.hasobject:
        return tokens
    return np.array([filler if isinstance(token, ImageToken | bytes) else token for token in tokens])


def embed_with_images(tokens: np.ndarray, embed_text: Callable[[np.ndarray], np.ndarray]) -> np.ndarray:
    """Return float32 [rows, hidden]. Image rows enter as they are, without the model's embedding scale."""
    rows = embed_text(text_ids(tokens, 0))
    for number, token in enumerate(detach_rows(tokens)):
        if isinstance(token, bytes):
            rows[number] = from_bf16(np.frombuffer(token, "<u2"))
    return rows
