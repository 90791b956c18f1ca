"""Adapt a tokenizer for llguidance: the bytes of each token, the special tokens, and an encode function.

llguidance can read tokenizer.json itself. But then a schema that contains the text of a control token forces that
token, which ends the response.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._tokenizer.token_bytes import bytes_of, steps


def is_byte_level(raw: Mapping[str, Any]) -> bool:
    """Return True for a byte-level tokenizer, and False for byte fallback. Raises UnsupportedModel otherwise."""
    kinds = {step.get("type") for step in steps(raw.get("decoder"))}
    if not kinds & {"ByteLevel", "ByteFallback"}:
        raise UnsupportedModel("the model's tokenizer cannot encode every text, as its decoder has no byte tokens")
    return "ByteLevel" in kinds


class TokenizerAdapter:
    """The tokenizer object that `llguidance.TokenizerWrapper` wraps.

    `raw`: the tokenizer's JSON; `entries`: its vocabulary by id. Raises UnsupportedModel.
    """

    bos_token_id = None

    def __init__(self, raw: Mapping[str, Any], entries: Sequence[str]) -> None:
        from tokenizers import Tokenizer

        added = {int(entry["id"]): bool(entry.get("special")) for entry in raw.get("added_tokens") or ()}
        byte_level = is_byte_level(raw)
        self.tokens = [
            entry.encode("utf-8", "surrogatepass") if number in added else bytes_of(entry, byte_level)
            for number, entry in enumerate(entries)
        ]
        self.special_token_ids = [number for number, special in added.items() if special]
        self.eos_token_id = len(entries)
        """llguidance needs an EOS token. This one is outside the vocabulary, since each contract has its own stops"""
        self.tokens.append(b"<end>")
        self.special_token_ids.append(self.eos_token_id)
        self._ids = {data: number for number, data in reversed(list(enumerate(self.tokens))) if data}
        for number in self.special_token_ids:
            self._ids.pop(self.tokens[number], None)
        self._longest = max(map(len, self._ids), default=0)
        self._tokenizer = Tokenizer.from_str(json.dumps(_without_prefix(raw)))
        self._tokenizer.encode_special_tokens = True  # encode the text of a special token as ordinary text

    def __call__(self, text: str) -> list[int]:
        """Return IDs whose bytes are exactly those of `text`, tokenized as in the middle of a response."""
        ids: list[int] = self._tokenizer.encode(text, add_special_tokens=False).ids
        data = text.encode()
        return ids if b"".join(self.tokens[number] for number in ids) == data else self._longest_first(data)

    def _longest_first(self, data: bytes) -> list[int]:
        """Tokenize by greedy longest match. Used for text that the tokenizer normalizes, such as combining accents."""
        found, at = [], 0
        while at < len(data):
            lengths = range(min(self._longest, len(data) - at), 0, -1)
            length = next((length for length in lengths if data[at : at + length] in self._ids), 0)
            if not length:
                break  # no token covers this byte
            found.append(self._ids[data[at : at + length]])
            at += length
        return found


def _without_prefix(raw: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tokenizer's JSON adjusted for mid-text use, so that it prepends nothing."""

    def without(part: Any) -> Any:
        if isinstance(part, list):
            return [without(step) for step in part if not (isinstance(step, Mapping) and step.get("type") == "Prepend")]
        if not isinstance(part, Mapping):
            return part
        changed = {"add_prefix_space": False, "prepend_scheme": "never"}
        return {key: changed.get(key, without(value)) for key, value in part.items()}

    normalizer = raw.get("normalizer")
    return {
        **raw,
        "normalizer": None if normalizer and normalizer.get("type") == "Prepend" else without(normalizer),
        "pre_tokenizer": without(raw.get("pre_tokenizer")),
        "post_processor": None,
        "truncation": None,
        "padding": None,
    }
