"""The llguidance grammar engine for one model's vocabulary."""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

from dsdpmodels.base import BackendError
from dsdpmodels.files._tokenizer.loader import TokenizerFiles
from dsdpmodels.files.safetensors_files import read_json
from dsdproto.sampling.grammar import GrammarError, GrammarMatcher

from ._compile_limits import open_matcher
from ._vocabulary import is_byte_level
from ._workers import Workers
from .digits import MAX_DIGITS

OPEN_SECONDS = 2.0
"""CPU seconds allowed for compiling a grammar for a real vocabulary and computing its first mask."""
log = logging.getLogger("dsdp.models")


def grammar_engine(directory: Path) -> LibraryEngine | None:
    """Return the grammar engine for the tokenizer in a model's directory, or log why there is none and return None."""
    try:
        return LibraryEngine(directory)
    except PackageNotFoundError:
        log.info("grammar-constrained decoding is unavailable: llguidance is not installed")
    except BackendError as error:
        log.info("%s: no grammars: %s", directory, error)
    return None


class LibraryEngine:
    """A `dsdproto.sampling.grammar.GrammarEngine` using llguidance. Slow setup is deferred to the first grammar."""

    def __init__(self, directory: Path) -> None:
        """Raises UnsupportedModel if the tokenizer does not support grammars, or PackageNotFoundError."""
        self._files = TokenizerFiles(directory)
        self._size, digest = self._files.memoized(_size_and_digest)
        self.name = f"llguidance/{version('llguidance')} {digest}"
        self._workers = Workers(directory, self._size, OPEN_SECONDS)

    def open(self, kind: int, grammar: bytes, stop_tokens: Sequence[int]) -> GrammarMatcher:
        """Return a matcher in its initial state. Raises GrammarError, also for a grammar that matches no text."""
        if unknown := [token for token in stop_tokens if token >= self._size]:
            raise GrammarError(f"the stop token {unknown[0]} is not in the vocabulary, which has {self._size} ids")
        return open_matcher(self._workers, kind, grammar, stop_tokens)


def _size_and_digest(files: TokenizerFiles) -> tuple[int, str]:
    size = len(files.entries())
    raw = read_json(files.path)
    is_byte_level(raw)
    return size, _digest(raw, files)


def _digest(raw: dict[str, Any], files: TokenizerFiles) -> str:
    """Return 16 hex digits that identify the digit limit and the tokenization rules, which vocabulary digests omit."""
    added = files.added | {int(entry["id"]): entry for entry in raw.get("added_tokens") or ()}
    tokens = [{**entry, "id": number} for number, entry in sorted(added.items())]
    whole = {**raw, "added_tokens": tokens, "most_digits": MAX_DIGITS}
    if more := files.special - {entry["content"] for entry in tokens}:  # tokens that other files mark as special
        whole["special"] = sorted(more)
    return hashlib.sha256(json.dumps(whole, sort_keys=True).encode()).hexdigest()[:16]
