"""Turn the segments of a prompt into tokens. Only markup yields control tokens.

A tokenizer normally recognizes `<|im_end|>` anywhere. Here each control token is renamed to a string that users cannot
type, and only the template's tokens are replaced with that name. The prompt is still tokenized in one piece, so a typed
control token is split and merged with its neighbors like any other text.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from typing import Any

from dsdpmodels.files._chat.segments import Markup, Segment, any_token_pattern, parse, sanitize

from .loader import encoded
from .token_bytes import steps

_NO_LEADING_SPACE: Mapping[str, Mapping[str, Any]] = {
    "Prepend": {"type": "Sequence", "normalizers": []},
    "Metaspace": {"prepend_scheme": "never"},
    "ByteLevel": {"add_prefix_space": False},
}
"""For each tokenizer step that can put a space before a text: the settings that turn this off."""


class ControlTokens:
    """The encoder of all prompts that contain foreign text."""

    def __init__(self, tokenizer: Any, control: Collection[str]) -> None:
        """`tokenizer`: a `tokenizers.Tokenizer`. `control`: the added tokens that user text must not produce."""
        self._tokenizer = tokenizer
        self._names = {token: f"\ufdd2{number}\ufdd3" for number, token in enumerate(sorted(control))}
        self._ids = frozenset(map(tokenizer.token_to_id, control))
        self._pattern = any_token_pattern(frozenset(control))
        self._copies: dict[bool, Any] = {}

    def encode(self, text: str) -> list[int]:
        """Like `encode_segments`, for a text whose content is escaped."""
        return self.encode_segments(parse(text))

    def encode_segments(self, segments: Iterable[Segment], continues: bool = False) -> list[int]:
        """Return token ids, without adding special tokens.

        `continues`: the segments follow other text, so the tokenizer must not put a space before any of them.
        """
        plain, named = list[str](), list[str]()
        num_control = 0
        for segment in segments:
            plain.append(text := sanitize(segment.text))
            if isinstance(segment, Markup):
                text, count = self._pattern.subn(lambda found: self._names[found[0]], text)
                num_control += count
            named.append(text)
        text = "".join(plain)
        unspaced = continues and self._adds_space
        # Copying a large tokenizer takes about a second, and most prompts do not need it.
        if not unspaced and len(self._pattern.findall(text)) == num_control:
            ids: list[int] = encoded(self._tokenizer, text).ids
            if sum(token in self._ids for token in ids) <= num_control:  # Normalization can form more.
                return ids
        return list(encoded(self._copy(unspaced), "".join(named)).ids)

    @cached_property
    def _adds_space(self) -> bool:
        parts = (self._tokenizer.normalizer, self._tokenizer.pre_tokenizer)
        return _remove_leading_space(json.loads(part.__getstate__()) for part in parts if part is not None)

    def _copy(self, unspaced: bool) -> Any:
        from tokenizers import Tokenizer

        if unspaced not in self._copies:
            raw = renamed(json.loads(self._tokenizer.to_str()), self._names)
            if unspaced:
                _remove_leading_space([raw["normalizer"], raw["pre_tokenizer"]])
            self._copies[unspaced] = Tokenizer.from_str(json.dumps(raw))
        return self._copies[unspaced]


def _remove_leading_space(parts: Iterable[Any]) -> bool:
    """Edit the JSON of a normalizer and a pre-tokenizer in place. Return whether anything changed."""
    found: list[Any] = [step for part in parts for step in steps(part)]
    before = list(map(dict, found))
    for step in found:
        step.update(_NO_LEADING_SPACE.get(step["type"], {}))
    return found != before


def renamed(raw: Mapping[str, Any], names: Mapping[str, str]) -> dict[str, Any]:
    """Return a tokenizer.json with some tokens renamed. They keep their ids, and no merge produces them."""
    model = dict(raw["model"])
    vocabulary = model["vocab"]
    if isinstance(vocabulary, Mapping):
        model["vocab"] = {names.get(token, token): number for token, number in vocabulary.items()}
    else:
        model["vocab"] = [[names.get(token, token), *rest] for token, *rest in vocabulary]
    if "merges" in model:
        pairs = [merge.split(" ") if isinstance(merge, str) else merge for merge in model["merges"]]
        model["merges"] = [pair for pair in pairs if not names.keys() & {*pair, "".join(pair)}]
    if model.get("unk_token") in names:
        model["unk_token"] = names[model["unk_token"]]
    added = [entry | {"content": names.get(entry["content"], entry["content"])} for entry in raw["added_tokens"]]
    return {**raw, "model": model, "added_tokens": added, "post_processor": None}
