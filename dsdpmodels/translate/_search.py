"""Turn a draft model's predictions into a distribution over the target's next token.

Each draft candidate is a byte string, and its probability goes to the target token that it starts with.
Token boundaries can disagree in two ways:

- A draft token covers the end of the text and more. After ``:`` and a newline, SmolLM2 would have written the newline
  together with the indentation. Such candidates are taken from the earlier position (token healing).
- A target token spans several draft tokens, like ``125``. Likely candidates that may be the start of one are extended
  with another forward pass (lookahead). The next draft step usually needs that pass anyway, and finds it cached.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import NamedTuple

import numpy as np

from ..base import Candidates
from ._vocabulary import Vocabulary

Path = tuple[int, ...]
"""Draft tokens after a session's finished words."""
Prediction = dict[int, float]
"""Probabilities of the likeliest draft tokens after a path."""
Search = Generator[list[Path], list[Prediction], Candidates]
"""Yields the paths that it needs predictions for, and returns target tokens."""

MAX_HEALED_TOKENS = 3
MAX_LOOKAHEAD_PASSES = 3
MAX_LOOKAHEAD_ROWS = 3
MIN_PASS_GAIN = 0.5
"""Probability mass that a lookahead must be expected to move to longer tokens to be worth a forward pass."""
MIN_ROW_GAIN = 0.05
"""The same for another row in that pass."""
SPLIT_PENALTY = 0.02
"""Factor for a token that would have been merged with the previous one, had the target meant it."""
MIN_PROBABILITY = 1e-5
"""Assumed for a draft token that is missing from a prediction."""
MIN_TOKENIZED_PROBABILITY = 0.02
"""Less likely candidates are split by longest match, which is faster than the tokenizer and usually the same."""
LOGIT_SCALE = 1.5
"""A small, unrelated model is less certain than the target, so the shared noise would move it too often."""


class _Continuation(NamedTuple):
    probability: float
    data: bytes
    path: Path
    """the draft tokens up to the end of ``data``"""


class TokenMap:
    """What a search needs to know about a pair of vocabularies.

    :param end_of_turn: the target token that stands for the draft model's end-of-sequence tokens.
    """

    def __init__(self, target: Vocabulary, draft: Vocabulary, end_of_turn: int | None) -> None:
        self._target = target
        self._target_extensions = target.extension_rates(draft)
        self._draft_extensions = frozenset(draft.extension_rates(target))
        ending = b"" if end_of_turn is None else target.spellings[end_of_turn]
        self._spellings = list(draft.spellings)
        for token, spelling in enumerate(draft.spellings):
            if token in draft.text.eos_ids:
                self._spellings[token] = ending
            elif token in draft.text.specials and spelling not in target.ids:
                self._spellings[token] = b""

    def search(self, finished: Path, word: Path, previous: int) -> Search:
        """Find the candidates after the draft tokens ``finished + word``. ``previous`` is the last target token."""
        found = yield from self._heal(finished, word)
        found = self._penalize_splits(found, self._target.spellings[previous])
        for _ in range(MAX_LOOKAHEAD_PASSES):
            gains = [each.probability * self._target_extensions.get(each.data, 0.0) for each in found]
            if max(gains, default=0.0) < MIN_PASS_GAIN:
                break
            best = sorted(range(len(found)), key=gains.__getitem__)[-MAX_LOOKAHEAD_ROWS:]
            extended = [found.pop(index) for index in sorted(best, reverse=True) if gains[index] >= MIN_ROW_GAIN]
            predictions = yield [each.path for each in extended]
            for (probability, data, path), prediction in zip(extended, predictions):
                if not prediction:
                    found.append(_Continuation(probability, data, path))
                for token, conditional in prediction.items():
                    if spelling := self._spellings[token]:
                        found.append(_Continuation(probability * conditional, data + spelling, (*path, token)))
        return self._candidates(found)

    def _heal(self, finished: Path, word: Path) -> Generator[list[Path], list[Prediction], list[_Continuation]]:
        """Return the continuations by one draft token, which may replace the last tokens of ``word``."""
        starts = range(max(len(word) - MAX_HEALED_TOKENS, 0), len(word) + 1)
        suffixes = {start: b"".join([self._spellings[token] for token in word[start:]]) for start in starts}
        first = next((start for start in starts if suffixes[start] in self._draft_extensions), len(word))
        starts = range(first, len(word) + 1)
        paths = [finished + word[:start] for start in starts]
        predictions = yield paths
        found = []
        weight = 1.0
        for start, path, prediction in zip(starts, paths, predictions):
            suffix = suffixes[start]
            for token, probability in prediction.items():
                spelling = self._spellings[token]
                if len(spelling) > len(suffix) and spelling.startswith(suffix):
                    found.append(_Continuation(weight * probability, spelling[len(suffix) :], (*path, token)))
            if start < len(word):
                weight *= prediction.get(word[start], MIN_PROBABILITY)
        return found

    def _penalize_splits(self, found: list[_Continuation], previous: bytes) -> list[_Continuation]:
        """Use what the target's token boundary reveals, and normalize. After the token ``12``, no digit follows."""
        target = self._target
        weights = [
            probability * (SPLIT_PENALTY if previous + target.first_token(data) in target.ids else 1.0)
            for probability, data, _ in found
        ]
        total = sum(weights)
        return [_Continuation(weight / total, each.data, each.path) for weight, each in zip(weights, found)]

    def _candidates(self, found: list[_Continuation]) -> Candidates:
        target = self._target
        totals: dict[int, float] = {}
        for probability, data, _ in found:
            if start := target.first_token(data):
                exact = start != data and probability >= MIN_TOKENIZED_PROBABILITY
                token = target.encode(data)[0] if exact else target.ids[start]
                totals[token] = totals.get(token, 0.0) + probability
        ids = sorted(totals)
        logits = LOGIT_SCALE * np.log([totals[token] for token in ids])
        return Candidates(np.array(ids, np.int32), logits.astype(np.float32))
