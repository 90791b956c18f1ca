"""Tokenize conversations so that control tokens typed by users are treated as plain text.

A tokenizer normally recognizes `<|im_end|>` anywhere. Here each control token is renamed to a string that users cannot
type, and only the template's tokens are replaced with that name. The prompt is still tokenized in one piece, so a typed
control token is split and merged with its neighbors like any other text.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from typing import Any

from .chat import CLOSE, OPEN, either
from .tokenizer_files import encoded


class ControlTokens:
    """Encoder for prompts that `ChatTemplate.render` has marked."""

    def __init__(self, tokenizer: Any, control: Collection[str]) -> None:
        """`tokenizer`: a `tokenizers.Tokenizer`. `control`: the added tokens that user text must not produce."""
        from tokenizers import Tokenizer

        self._names = {token: f"\ufdd2{number}\ufdd3" for number, token in enumerate(sorted(control))}
        known = either(frozenset(control)).pattern
        self._pieces = re.compile(f"{OPEN}({known}){CLOSE}|[{OPEN}{CLOSE}]|({known})")
        self._tokenizer = Tokenizer.from_str(json.dumps(renamed(json.loads(tokenizer.to_str()), self._names)))

    def encode(self, text: str) -> list[int]:
        """Return token ids, without adding special tokens. Marked control tokens are encoded as plain text."""
        named = self._pieces.sub(lambda found: found[1] or self._names.get(found[2], ""), text)
        return list(encoded(self._tokenizer, named).ids)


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
