"""Bias a draft model's candidate tokens toward text that it does not see: earlier responses, or skipped context.

Each position in an earlier response whose preceding tokens match the end of the current response votes for the token
that followed there. Longer matches weigh more. Votes raise a token's probability, but the model can still tell a
template from its values: a name from an earlier tool call stays unlikely if the prompt has a different one.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from dsdpmodels._ngram_index import SHORTEST
from dsdpmodels.base import Candidates

BEGIN = -1
"""Sentinel before each response, so that its first tokens can match too."""
MAX_MATCH_TOKENS = 16
"""Match length in tokens beyond which a vote gains no more weight."""
VOTE_SCALE, BOOST_EXPONENT, PROBABILITY_FLOOR = 16.0, 0.4, 1e-3
"""A token with probability p and v votes gets p * (1 + v / VOTE_SCALE / p^BOOST_EXPONENT), after PROBABILITY_FLOOR is
added to p. Tuned on the tuning half of `dsdp bench speed`: acceptance rises by one or two points on tool calls, and
barely drops elsewhere."""
MATCH_SCORE = 10.0
"""Logit per matched token, as in :mod:`dsdpmodels.ngram`."""


class HistoryBias:
    """The cached responses for one session. ``answers`` holds their tokens; ``size`` is the vocabulary size."""

    def __init__(self, answers: Sequence[Sequence[int]], size: int) -> None:
        self._text = np.array([token for response in answers for token in (BEGIN, *response)], np.int32)
        self._has_next = (self._text[1:] != BEGIN) & (self._text[1:] < size)
        """For each position, whether a token of the same response follows it and is within the vocabulary."""

    def mixed(self, response: Sequence[int], found: Candidates) -> Candidates:
        """Return the candidates ``found`` for the token after the partial response ``response``, boosted by votes."""
        if not len(found.logits) or not np.isfinite(top := found.logits.max()):
            return self.extend_lookup(response, Candidates(np.empty(0, np.int32), np.empty(0, np.float32)))
        next_tokens, lengths = self._matches(response)
        if not len(next_tokens):
            return found
        next_tokens, weights = self._votes(next_tokens, lengths)
        tokens, which = np.unique(next_tokens, return_inverse=True)
        votes = np.bincount(which, weights)
        if found.ids is None:
            ids, logits, indices = None, found.logits.copy(), tokens
        else:
            ids = np.union1d(found.ids, tokens).astype(np.int32)
            logits, indices = np.full(len(ids), -np.inf, np.float32), np.searchsorted(ids, tokens)
            logits[np.searchsorted(ids, found.ids)] = found.logits
        log_total = top + np.log(np.exp(found.logits - top).sum())  # log-sum-exp: the logit that means probability 1
        chance = np.exp(logits[indices] - log_total) + PROBABILITY_FLOOR
        logits[indices] = log_total + np.log(chance + votes / VOTE_SCALE * chance ** (1 - BOOST_EXPONENT))
        return Candidates(ids, logits)

    def extend_lookup(self, response: Sequence[int], found: Candidates) -> Candidates:
        """Return the candidates of a prompt lookup, extended by a lookup in the cached responses.

        Lookup scores are not probabilities, so votes do not apply: the longest match wins, wherever it was found.
        """
        assert found.ids is not None
        next_tokens, lengths = self._matches(response)
        next_tokens, lengths = next_tokens[lengths >= SHORTEST], lengths[lengths >= SHORTEST]
        ids = np.union1d(found.ids, next_tokens).astype(np.int32)
        logits = np.full(len(ids), -np.inf, np.float32)
        np.logaddexp.at(logits, np.searchsorted(ids, next_tokens), MATCH_SCORE * lengths)
        np.logaddexp.at(logits, np.searchsorted(ids, found.ids), found.logits)
        return Candidates(ids, logits)

    def _votes(self, next_tokens: np.ndarray, lengths: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the next token and the weight of each match that votes."""
        return next_tokens, lengths**2

    def _matches(self, response: Sequence[int]) -> tuple[np.ndarray, np.ndarray]:
        """Return the next token and the match length for each position that matches the end of ``response``."""
        last = (BEGIN, *response[-MAX_MATCH_TOKENS:])[-MAX_MATCH_TOKENS:]
        indices = np.flatnonzero((self._text[:-1] == last[-1]) & self._has_next)
        lengths, agree = np.ones(len(indices)), np.ones(len(indices), bool)
        for back, token in enumerate(reversed(last[:-1]), start=1):
            # No match extends past a BEGIN, so clamping negative indices does not affect the result.
            agree &= self._text[np.maximum(indices - back, 0)] == token
            if not agree.any():
                break
            lengths += agree
        return self._text[indices + 1], lengths


class ContextLookup(HistoryBias):
    """N-gram lookup in the positions of ``prefix`` that a draft model has ``skipped``."""

    def __init__(self, prefix: Sequence[int], skipped: range, size: int) -> None:
        # The overlap carries a quotation into the window, until the model has seen enough of it to continue.
        super().__init__([prefix[: skipped.stop + MAX_MATCH_TOKENS]], size)
        self.skipped = skipped

    def _votes(self, next_tokens: np.ndarray, lengths: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        # A long text has many short matches by chance, so only the longest count, and they share one vote. It must be
        # able to overrule the model, which cannot know that the response is quoting.
        longest = lengths == lengths.max()
        return next_tokens[longest], lengths[longest] ** 3 / longest.sum()
