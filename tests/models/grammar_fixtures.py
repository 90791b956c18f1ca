"""Compile grammars, and check which texts they accept."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from jsonschema import Draft202012Validator
from jsonschema_specifications import REGISTRY
from llguidance import LLTokenizer, TokenizerWrapper

from dsdpmodels.grammar import LibraryEngine, grammar_engine
from dsdpmodels.grammar._matcher import LibraryMatcher, build
from dsdpmodels.grammar._vocabulary import TokenizerAdapter
from dsdpmodels.grammar.digits import Digits
from dsdproto.registry import GrammarKind
from dsdproto.sampling.grammar import GrammarError, GrammarMatcher
from reference_nodes.text.grammar.structured_output import OutputGrammar
from tests.support.tiny_hf import write_tokenizer

STOP_TOKEN = 2
FIXED_WHITESPACE = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}


class GrammarFixture:
    """A grammar engine and the bytes of each token."""

    def __init__(self, directory: Path) -> None:
        engine = grammar_engine(directory)
        assert engine is not None
        self.engine: LibraryEngine = engine
        self.tokenizer = TokenizerAdapter(json.loads(engine._files.open().to_str()), engine._files.entries())
        self.bytes = self.tokenizer.tokens[:-1]
        # Otherwise strings rarely end, and mostly contain partial UTF-8 characters.
        self.weights = np.array([8.0 if data in (b'"', b"}", b"]") else 0.1 + (data < b"\x80") for data in self.bytes])

    def open(self, schema: Any, kind: int = GrammarKind.JSON_SCHEMA) -> GrammarMatcher:
        text = json.dumps({**schema, "x-guidance": FIXED_WHITESPACE}) if isinstance(schema, dict) else schema
        return self.engine.open(kind, text.encode(), (STOP_TOKEN,))

    @cached_property
    def _library(self) -> tuple[LLTokenizer, Digits]:
        return LLTokenizer(TokenizerWrapper(self.tokenizer)), Digits(self.bytes)

    def open_local(self, text: str, kind: int = GrammarKind.JSON_SCHEMA) -> LibraryMatcher:
        """Return an in-process matcher, which is faster than a worker for thousands of masks."""
        tokens, digits = self._library
        return LibraryMatcher(build(tokens, kind, text.encode()), len(self.bytes), (STOP_TOKEN,), digits)

    def decode(self, tokens: Sequence[int]) -> str:
        return b"".join(self.bytes[token] for token in tokens if token != STOP_TOKEN).decode()

    def sample(self, matcher: GrammarMatcher, seed: int, most: int = 300) -> str | None:
        """Return a seeded random text that the grammar allows, or None if it exceeds `most` tokens."""
        rng, stream = np.random.default_rng(seed), []
        while len(stream) < most:
            allowed = matcher.allowed(stream)
            weights = self.weights * allowed
            weights[STOP_TOKEN] = weights.sum() + 1 if allowed[STOP_TOKEN] else 0
            token = int(rng.choice(len(weights), p=weights / weights.sum()))
            if forced := matcher.forced(stream):
                assert np.flatnonzero(allowed).tolist() == [token] == forced[:1]
            else:
                assert np.count_nonzero(allowed) > 1
            stream.append(token)
            if token == STOP_TOKEN:
                return self.decode(stream)
        return None


@pytest.fixture(scope="module")
def grammars(tmp_path_factory: pytest.TempPathFactory) -> GrammarFixture:
    """The grammar engine for a Llama 2 style vocabulary with 290 entries and byte fallback."""
    return GrammarFixture(write_tokenizer(tmp_path_factory.mktemp("tiny")))


def matches_schema(text: str, schema: Any) -> bool:
    # Without the usual registry, jsonschema would fetch what a schema refers to.
    return Draft202012Validator(schema, registry=REGISTRY).is_valid(json.loads(text))


def accepts(grammars: GrammarFixture, matcher: GrammarMatcher, text: str) -> bool:
    try:
        return bool(matcher.allowed(grammars.tokenizer(text))[STOP_TOKEN])
    except GrammarError:
        return False


def accepted_texts(engine: GrammarFixture, grammar: OutputGrammar, texts: Iterable[str]) -> list[str]:
    """Return the texts that the grammar accepts as complete responses."""
    matcher, found = engine.engine.open(grammar.kind, grammar.text.encode(), (STOP_TOKEN,)), []
    for text in texts:
        try:
            if matcher.allowed(engine.tokenizer(text))[STOP_TOKEN]:
                found.append(text)
        except GrammarError:
            continue
    return found
