"""Prompt lookup: propose what followed the last few tokens the last times they occurred in this session.

No weights and almost no time; good where an answer repeats its prompt (code edits, extraction, arithmetic).
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence

import numpy as np

from dsdpmodels._ngram_index import LONGEST, SHORTEST, Index
from dsdproto.prefix import common_prefix_length

from .base import BadRequest, Candidates, Counters, ExpandRequest, check_tree, path_to

CHOICES = 4  # distinct continuations offered per node
_ANY_TOKEN = 1 << 31  # the lookup works for every vocabulary


class NgramDraft:
    """A drafter by prompt lookup (see `DraftBackend`); also finds n-grams of the draft path itself."""

    name = "ngram"
    vocab_size = _ANY_TOKEN
    max_context = _ANY_TOKEN

    def __init__(self, longest: int = LONGEST, shortest: int = SHORTEST, choices: int = CHOICES) -> None:
        """Raises BadRequest unless 1 <= shortest <= longest and choices >= 1."""
        if not 1 <= shortest <= longest or choices < 1:
            raise BadRequest(
                f"ngram: need 1 <= shortest <= longest and choices >= 1, got {shortest}..{longest} and {choices}"
            )
        self._longest, self._shortest, self._choices = longest, shortest, choices
        self._sessions: dict[Hashable, Index] = {}
        self.counters = Counters()

    def expand(self, requests: Sequence[ExpandRequest]) -> list[list[Candidates]]:
        """Per node: up to `choices` ids. Longer matches score higher, then frequent, then recent ones."""
        answers = []
        self.counters.forwards += 1
        self.counters.rows += sum(len(request.nodes) for request in requests)
        for request in requests:
            index = self._sessions.get(request.key) or Index(self._longest, self._shortest)
            known = common_prefix_length(index.tokens, request.prefix)
            check_tree(request.prefix, request.tokens, request.parents, self.vocab_size, known)
            self._sessions[request.key] = index.follow(request.prefix)
            answers.append([self._candidates(index, path_to(request, node)) for node in request.nodes])
        return answers

    def release(self, key: Hashable) -> None:
        """Forget the session."""
        self._sessions.pop(key, None)

    def _candidates(self, index: Index, path: list[int]) -> Candidates:
        scores: dict[int, float] = {}
        for size, followers in index.lookup(path):
            newest_first = followers[::-1]
            for token in dict.fromkeys(newest_first):
                age = newest_first.index(token)
                # One more matching token outweighs any count; a count outweighs age.
                scores.setdefault(token, 10.0 * size + math.log(followers.count(token)) - age / (len(followers) + 1))
                if len(scores) == self._choices:
                    break
            if len(scores) == self._choices:
                break
        ids = sorted(scores)
        return Candidates(np.array(ids, np.int32), np.array([scores[token] for token in ids], np.float32))


def ngram_draft(options: str = "") -> NgramDraft:
    """From the options behind "ngram:": "LONGEST[-SHORTEST]", for example "3" or "4-1"."""
    if not options:
        return NgramDraft()
    longest, _, shortest = options.partition("-")
    try:
        return NgramDraft(int(longest), int(shortest) if shortest else min(SHORTEST, int(longest)))
    except ValueError as error:
        raise BadRequest(f"ngram:{options}: expected ngram:LONGEST or ngram:LONGEST-SHORTEST") from error
