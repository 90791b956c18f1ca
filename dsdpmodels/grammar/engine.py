"""The grammars of one vocabulary."""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

from dsdpmodels.base import BackendError
from dsdpmodels.files.safetensors_files import read_json
from dsdpmodels.files.tokenizer_files import TokenizerFiles
from dsdproto.sampling.grammar import GrammarError, GrammarMatcher

from ._matcher import LibraryMatcher as LibraryMatcher
from ._workers import Workers
from .digits import MOST_DIGITS
from .heavy import opened
from .words import check_kind

OPEN_SECONDS = 2.0
"""Processor time in which a grammar has to be compiled for a real vocabulary, with its first mask."""
log = logging.getLogger("dsdp.models")


def grammar_engine(directory: Path) -> LibraryEngine | None:
    """The engine for the tokenizer in a model's directory. None where there cannot be one, which the log explains."""
    try:
        return LibraryEngine(directory)
    except PackageNotFoundError:
        log.info("no grammars: llguidance is not installed")
    except BackendError as error:
        log.info("%s: no grammars: %s", directory, error)
    return None


class LibraryEngine:
    """llguidance (see `dsdproto.sampling.grammar.GrammarEngine`). What takes a second waits for the first grammar."""

    def __init__(self, directory: Path) -> None:
        """Raises UnsupportedModel for a tokenizer that grammars cannot be had for, PackageNotFoundError."""
        self._files = TokenizerFiles(directory)
        self._size = len(self._files.entries())
        raw = read_json(self._files.path)
        check_kind(raw)
        self.name = f"llguidance/{version('llguidance')} {_digest(raw, self._files)}"
        self._workers = Workers(directory, self._size, OPEN_SECONDS)

    def open(self, kind: int, grammar: bytes, stop_tokens: Sequence[int]) -> GrammarMatcher:
        """A place before the first token. Raises GrammarError, also for a grammar without any text."""
        if strange := [token for token in stop_tokens if token >= self._size]:
            raise GrammarError(f"the stop token {strange[0]} is not in the vocabulary, which has {self._size}")
        return opened(self._workers, kind, grammar, stop_tokens)


def _digest(raw: dict[str, Any], files: TokenizerFiles) -> str:
    """Of how text is cut into tokens, which a vocabulary's digest leaves out, and of bounds: 16 hex digits."""
    added = files.added | {int(entry["id"]): entry for entry in raw.get("added_tokens") or ()}
    tokens = [{**entry, "id": number} for number, entry in sorted(added.items())]
    whole = {**raw, "added_tokens": tokens, "most_digits": MOST_DIGITS}
    if more := files.special - {entry["content"] for entry in tokens}:  # words that other files call special
        whole["special"] = sorted(more)
    return hashlib.sha256(json.dumps(whole, sort_keys=True).encode()).hexdigest()[:16]
