"""Remembered answers have a say in a draft model's candidates, whichever engine computed those.

Each place in an earlier answer whose last tokens are those of the present one votes for the token that came next there,
the more the longer they agree. Votes lift a token, but the model still decides between a form and what fills it: a name
from an earlier call stays unlikely where the question has another one.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from dsdpmodels.base import Candidates
from dsdpmodels.repeats import SHORTEST

BEGIN = -1
"""Stands before each answer, so that first tokens have something to agree in."""
LONGEST = 16
"""Tokens of agreement beyond which a vote weighs no more."""
HALF, DOUBT, LEAST = 16.0, 0.4, 1e-3
"""A token of probability p with votes v gets p (1 + v / HALF / p^DOUBT), and p is LEAST more for it. Chosen along the
tuning half of `dsdp bench speed`: one or two points more of a tool call's tokens are right, and other text loses
next to none."""
MATCH_SCORE = 10.0
"""Logit for each token of a match, as in :mod:`dsdpmodels.ngram`."""


class Recall:
    """Of one session. ``answers``: their tokens; ``size``: of the vocabulary that it is drafted in."""

    def __init__(self, answers: Sequence[Sequence[int]], size: int) -> None:
        self._text = np.array([token for answer in answers for token in (BEGIN, *answer)], np.int32)
        self._follows = (self._text[1:] != BEGIN) & (self._text[1:] < size)

    def mixed(self, answer: Sequence[int], found: Candidates) -> Candidates:
        """The candidates for what follows the session's ``answer`` so far, with the votes."""
        if not len(found.logits) or not np.isfinite(top := found.logits.max()):
            return self.looked_up(answer, Candidates(np.empty(0, np.int32), np.empty(0, np.float32)))
        followers, lengths = self._matches(answer)
        if not len(followers):
            return found
        tokens, which = np.unique(followers, return_inverse=True)
        votes = np.bincount(which, lengths**2)
        if found.ids is None:
            ids, logits, places = None, found.logits.copy(), tokens
        else:
            ids = np.union1d(found.ids, tokens).astype(np.int32)
            logits, places = np.full(len(ids), -np.inf, np.float32), np.searchsorted(ids, tokens)
            logits[np.searchsorted(ids, found.ids)] = found.logits
        certain = top + np.log(np.exp(found.logits - top).sum())
        chance = np.exp(logits[places] - certain) + LEAST
        logits[places] = certain + np.log(chance + votes / HALF * chance ** (1 - DOUBT))
        return Candidates(ids, logits)

    def looked_up(self, answer: Sequence[int], found: Candidates) -> Candidates:
        """Return the candidates of a prompt lookup, extended by a lookup in the remembered answers.

        A lookup's scores are no probabilities for votes to lift: the longest match wins, wherever it was found.
        """
        assert found.ids is not None
        followers, lengths = self._matches(answer)
        followers, lengths = followers[lengths >= SHORTEST], lengths[lengths >= SHORTEST]
        ids = np.union1d(found.ids, followers).astype(np.int32)
        logits = np.full(len(ids), -np.inf, np.float32)
        np.logaddexp.at(logits, np.searchsorted(ids, followers), MATCH_SCORE * lengths)
        np.logaddexp.at(logits, np.searchsorted(ids, found.ids), found.logits)
        return Candidates(ids, logits)

    def _matches(self, answer: Sequence[int]) -> tuple[np.ndarray, np.ndarray]:
        """Return, for each place that ends like ``answer``, the token that followed and the length of the match."""
        last = (BEGIN, *answer[-LONGEST:])[-LONGEST:]
        places = np.flatnonzero((self._text[:-1] == last[-1]) & self._follows)
        lengths, agree = np.ones(len(places)), np.ones(len(places), bool)
        for back, token in enumerate(reversed(last[:-1]), start=1):
            # No agreement goes past a BEGIN, so an index below zero decides nothing.
            agree &= self._text[np.maximum(places - back, 0)] == token
            if not agree.any():
                break
            lengths += agree
        return self._text[places + 1], lengths
