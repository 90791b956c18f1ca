"""The interface that both embedding engines implement."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np

MAX_CONTEXT = 8192
"""Maximum tokens per text, as at OpenAI. Attention needs memory that is quadratic in this length."""
BATCH_TOKENS = 1024
"""Tokens per forward pass, unless one text has more. Larger batches are no faster on a CPU."""
MAX_TEXT_BYTES = 16 * MAX_CONTEXT
"""Bytes of a text that are tokenized. A tokenizer needs up to 700 bytes of memory for each."""
CUT_TOKENS = 128
"""Tokens next to a cut that may differ from those of the whole text."""


class Embeddings(NamedTuple):
    """The pooled vectors of some texts."""

    vectors: np.ndarray
    """float32 [texts, dimensions]"""
    num_tokens: int
    normalize: bool | None
    """Whether the model's vectors should have unit length; None if its files do not say."""


class InputError(Exception):
    """Text `index` has no tokens, or more than `max_tokens`. `num_tokens` is None if it is too long to count."""

    def __init__(self, index: int, num_tokens: int | None, max_tokens: int) -> None:
        super().__init__(index, num_tokens, max_tokens)
        self.index = index
        self.num_tokens = num_tokens
        self.max_tokens = max_tokens


class Encoder(Protocol):
    """A loaded embedding model."""

    max_tokens: int
    truncates_left: bool
    normalize: bool | None

    def tokenize(self, text: str, truncate: bool) -> list[int]:
        """Return the token IDs with special tokens, which `truncate` preserves."""

    def forward(self, batch: Sequence[list[int]]) -> np.ndarray:
        """Return one pooled vector per sequence: float32 [len(batch), dimensions]."""


def encode(encoder: Encoder, texts: Sequence[str], truncate: bool) -> Embeddings:
    """Embed at least one text, in batches of similar length. Raises InputError."""
    tokens = [_tokenize(encoder, index, text, truncate) for index, text in enumerate(texts)]
    order = sorted(range(len(texts)), key=lambda index: -len(tokens[index]))
    vectors: list[np.ndarray] = []
    while pending := order[len(vectors) :]:
        batch_size = max(1, BATCH_TOKENS // len(tokens[pending[0]]))
        vectors.extend(encoder.forward([tokens[index] for index in pending[:batch_size]]))
    return Embeddings(np.stack(vectors)[np.argsort(order)], sum(map(len, tokens)), encoder.normalize)


def _tokenize(encoder: Encoder, index: int, text: str, truncate: bool) -> list[int]:
    data = text.encode()
    if len(data) > MAX_TEXT_BYTES:
        data = data[-MAX_TEXT_BYTES:] if encoder.truncates_left else data[:MAX_TEXT_BYTES]
        text = data.decode(errors="ignore")
        # Unless this part fills the context, the rest would change the vector.
        if not truncate or len(encoder.tokenize(text, False)) < encoder.max_tokens + CUT_TOKENS:
            raise InputError(index, None, encoder.max_tokens)
    tokens = encoder.tokenize(text, truncate)
    if not 0 < len(tokens) <= encoder.max_tokens:
        raise InputError(index, len(tokens), encoder.max_tokens)
    return tokens
