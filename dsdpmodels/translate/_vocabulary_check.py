"""Check that a server's token ids mean the same as the target's.

Servers publish no vocabulary digest, and equal sizes prove nothing. So the server detokenizes the whole vocabulary.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from dsdpmodels.files.tokens import Text

SEPARATOR = "~"
"""Sent between tokens to show their boundaries. It also keeps SentencePiece from removing a leading space."""
TOKENS_PER_REQUEST = 4096
_CLEANED_SPACES = re.compile(r" +(?=[.?!,']|n't)|(?<=') +")
"""Spaces that a tokenizer with ``clean_up_tokenization_spaces`` may remove."""


def separator_id(text: Text) -> int:
    """Return the id of `SEPARATOR`. Raises ValueError if the vocabulary lacks it."""
    for entry in (SEPARATOR, f"<0x{ord(SEPARATOR):02X}>"):  # The second is SentencePiece's byte fallback.
        if (token := text.id_of(entry)) is not None:
            return token
    raise ValueError(f"the vocabularies cannot be compared, because the target has no token {SEPARATOR!r}")


def check_vocabulary(detokenize: Callable[[Sequence[int]], str], text: Text, vocab_size: int) -> None:
    """Raise ValueError, naming the first difference, unless ``detokenize`` agrees with the target's tokenizer.

    Tokens that are not valid UTF-8 cannot be returned in JSON. They are skipped, as are those with the separator.
    """
    separator = separator_id(text)
    for start in range(0, vocab_size, TOKENS_PER_REQUEST):
        expected = {}
        request = [separator]
        for token in range(start, min(start + TOKENS_PER_REQUEST, vocab_size)):
            piece = text.bytes_of(token).decode(errors="replace")
            if piece and SEPARATOR not in piece and "\ufffd" not in piece:
                expected[token] = piece
                request += (token, separator)
        pieces = detokenize(request).split(SEPARATOR)[1:-1]
        if len(pieces) != len(expected):
            raise ValueError("its vocabulary differs from the target's")
        for (token, ours), theirs in zip(expected.items(), pieces):
            # llama.cpp prints nothing for special tokens that are marked as unused.
            if ours == theirs or (not theirs and token in text.specials):
                continue
            if _CLEANED_SPACES.sub("", ours) != _CLEANED_SPACES.sub("", theirs):
                raise ValueError(f"its token {token} is {theirs[:40]!r}, but the target's is {ours!r}")
