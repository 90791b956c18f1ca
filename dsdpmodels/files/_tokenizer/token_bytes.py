"""Decode a vocabulary entry to the bytes that it represents, for byte-level and SentencePiece tokenizers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

SPACE = "▁"
_PLAIN = [*range(33, 127), *range(161, 173), *range(174, 256)]
_OTHERS = [byte for byte in range(256) if byte not in _PLAIN]
BYTES = {chr(byte): byte for byte in _PLAIN} | {chr(256 + at): byte for at, byte in enumerate(_OTHERS)}
"""The byte-level alphabet: printable Latin-1 characters represent themselves, and other bytes start at U+0100."""


def steps(part: Mapping[str, Any] | None) -> Iterator[Mapping[str, Any]]:
    """Yield the steps of a normalizer, pre-tokenizer or decoder, flattening nested sequences."""
    if not part:
        return
    inner = next((part[key] for key in ("normalizers", "pretokenizers", "decoders") if key in part), None)
    if inner is None:
        yield part
    for step in inner or ():
        yield from steps(step)


def bytes_of(entry: str, byte_level: bool) -> bytes:
    """Return the bytes of a vocabulary entry that is not an added token.

    ``byte_level``: whether the decoder is byte-level. Otherwise, fallback bytes are written as ``<0xF0>``.
    """
    if byte_level:
        return bytes(BYTES[letter] for letter in entry) if all(letter in BYTES for letter in entry) else b""
    if len(entry) == 6 and entry.startswith("<0x") and entry.endswith(">"):
        return bytes([int(entry[3:5], 16)])
    return entry.replace(SPACE, " ").encode("utf-8", "surrogatepass")
