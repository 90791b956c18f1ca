"""Compare a draft model's vocabulary with the target's before its weights are downloaded.

Neither a name nor a row count proves that two vocabularies are equal: SmolLM3 has Llama 3's rows, but other tokens.
"""

from __future__ import annotations

from contextlib import suppress
from enum import Enum, auto
from functools import cache
from pathlib import Path

import numpy as np

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.files._hub.cache import parse_name
from dsdpmodels.files._hub.download import cached_gguf_tokenizer
from dsdpmodels.files._tokenizer.loader import TokenizerFiles
from dsdpmodels.files.models_store import Q4, ModelFiles, home
from dsdpmodels.files.models_store import locate_text as locate_tokenizer
from dsdpmodels.files.tokens import vocabulary
from reference_nodes.draft_models.local_files import text_of

MIN_SIMILAR_OVERLAP = 0.95
"""Fraction of the target's tokens that a similar vocabulary has."""


class Match(Enum):
    UNKNOWN = auto()
    """a tokenizer is not on this machine"""
    EQUAL = auto()
    SIMILAR = auto()
    """few tokens differ, as between a model's GGUF file and its original"""
    DIFFERENT = auto()


def compare(draft: str, target: ModelFiles | None) -> Match:
    """Compare the vocabulary of the model named ``draft`` with the target's. Does not use the network."""
    if target is None or target.path is None:
        return Match.UNKNOWN
    with suppress(ModelError, BackendError, OSError):
        if (folder := _tokenizer_folder(draft)) is not None:
            return _compare(folder, target.path)
    return Match.UNKNOWN


def fetch_tokenizer(name: str) -> None:
    """Download a model's tokenizer without its weights. A failure is left for the download of the weights to report."""
    with suppress(ModelError, BackendError, OSError):
        locate_tokenizer(name.removesuffix(Q4))


def _tokenizer_folder(name: str) -> Path | None:
    if (files := text_of(name)) is not None:
        return files.path
    hub = parse_name(name.removesuffix(Q4))
    return None if hub is None else cached_gguf_tokenizer(hub, home() / "models")


@cache
def _compare(draft: Path, target: Path) -> Match:
    if vocabulary(draft) == vocabulary(target):
        return Match.EQUAL
    own, wanted = (TokenizerFiles(folder).memoized(_token_hashes) for folder in (draft, target))
    overlap = len(np.intersect1d(wanted, own, assume_unique=True)) / len(wanted)
    return Match.SIMILAR if overlap >= MIN_SIMILAR_OVERLAP else Match.DIFFERENT


def _token_hashes(files: TokenizerFiles) -> np.ndarray:
    """Return the distinct tokens' hashes, which are small enough to keep for the other candidates."""
    return np.unique(np.fromiter(map(hash, files.entries()), np.int64))
