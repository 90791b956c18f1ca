"""A model family without a node."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import numpy as np
from llguidance import LLTokenizer, TokenizerWrapper

from dsdpmodels.files._tokenizer.loader import TokenizerFiles
from dsdpmodels.grammar._matcher import LibraryMatcher, build
from dsdpmodels.grammar._vocabulary import TokenizerAdapter
from dsdproto.sampling.grammar import GrammarError
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.parsing import Kind
from reference_nodes.text.parsing.output_decoder import OutputDecoder, pieces_of
from reference_nodes.text.prompt.constraint import parameters_of
from reference_nodes.text.request import Request
from reference_nodes.text.response.stream import reader_for
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.families import DONE, Family, RandomTokenizer, write_family

ParsedOutput = tuple[str, str, list[tuple[str, Any]]]
"""(reasoning, content, tool calls)."""


class Model:
    """A family's tokenizer, with the parser and grammars that a node would use."""

    def __init__(self, folder: Path, family: Family) -> None:
        self.vocabulary = Vocabulary(write_family(folder, family))
        self.tokenize, (self.end,) = RandomTokenizer(self.vocabulary), self.vocabulary.stop_tokens
        files = TokenizerFiles(folder)
        self._tokens = LLTokenizer(
            TokenizerWrapper(TokenizerAdapter(json.loads(files.open().to_str()), files.entries()))
        )

    def _prompt(self, request: Request) -> list[int]:
        return self.vocabulary.encode_chat(request.messages, request.tools)

    def parse(self, request: Request, tokens: list[int]) -> ParsedOutput:
        vocabulary = self.vocabulary
        reader = reader_for(request, vocabulary, self._prompt(request))
        decoder = OutputDecoder(vocabulary.stream(), request.stop, reader, vocabulary.specials)
        parts = decoder.sort(tokens) + decoder.end()
        reasoning, text = ("".join(text for text, _ in pieces_of(parts, kind)) for kind in (Kind.THOUGHT, Kind.TEXT))
        return reasoning, text, [(call.name, json.loads(call.arguments)) for call in decoder.calls.all()]

    def matcher(self, request: Request) -> LibraryMatcher:
        found = parameters_of(request, Target("m", self.vocabulary, 4096, True, "any"), self._prompt(request))
        return LibraryMatcher(build(self._tokens, found.kind, found.grammar), self.vocabulary.size, [self.end])

    def allows(self, request: Request, text: str) -> bool:
        try:
            return bool(
                self.matcher(request).allowed(self.tokenize(text.removesuffix(DONE), random.Random(0)))[self.end]
            )
        except GrammarError:
            return False

    def sample_allowed(self, matcher: LibraryMatcher, rng: random.Random) -> list[int] | None:
        """Return random allowed tokens, or None if unfinished. Favors delimiters, so that strings end."""
        spelled = [self.vocabulary.bytes_of(token) for token in range(self.vocabulary.size)]
        weights = [30 if data[:1] in b"<>/'\"]}\n" else 1 if data.isascii() else 0.1 for data in spelled]
        closing_tags = [self.tokenize(mark, rng) for mark in ("\n</parameter>", "</think>")]
        stream: list[int] = []
        while len(stream) < 400:
            allowed = np.flatnonzero(matcher.allowed(stream)).tolist()
            if self.end in allowed:
                return [*stream, self.end]
            more = rng.choices(allowed, [weights[token] for token in allowed])
            try:
                matcher.allowed([*stream, *(mark := rng.choice(closing_tags))])
                stream += mark if rng.random() < 0.3 else more
            except GrammarError:
                stream += more
        return None
