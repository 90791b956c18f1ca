"""Remembered answers have a say in a draft model's candidates, whichever engine computed those.

Each place in an earlier answer whose last tokens are those of the present one votes for the token that came next there,
the more the longer they agree. Votes lift a token, but the model still decides between a form and what fills it: a name
from an earlier call stays unlikely where the question has another one.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from dsdpmodels.base import Candidates

BEGIN = -1
"""Stands before each answer, so that first tokens have something to agree in."""
LONGEST = 16
"""Tokens of agreement beyond which a vote weighs no more."""
HALF, DOUBT, LEAST = 16.0, 0.4, 1e-3
"""A token of probability p with votes v gets p (1 + v / HALF / p^DOUBT), and p is LEAST more for it. Chosen along the
tuning half of `dsdp bench speed`: one or two points more of a tool call's tokens are right, and other text loses
next to none."""


class Recall:
    """Of one session. ``answers``: their tokens; ``size``: of the vocabulary that it is drafted in."""

    def __init__(self, answers: Sequence[Sequence[int]], size: int) -> None:
        self._text = np.array([token for answer in answers for token in (BEGIN, *answer)], np.int32)
        self._follows = (self._text[1:] != BEGIN) & (self._text[1:] < size)

    def mixed(self, answer: Sequence[int], found: Candidates) -> Candidates:
        """The candidates for what follows the session's ``answer`` so far, with the votes."""
        tokens, votes = self._votes((BEGIN, *answer[-LONGEST:])[-LONGEST:])
        if not len(tokens) or not len(found.logits) or not np.isfinite(top := found.logits.max()):
            return found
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

    def _votes(self, last: Sequence[int]) -> tuple[np.ndarray, np.ndarray]:
        """Tokens, ascending, and for each the sum of the squares of its agreements."""
        places = np.flatnonzero((self._text[:-1] == last[-1]) & self._follows)
        lengths, agree = np.ones(len(places)), np.ones(len(places), bool)
        for back, token in enumerate(reversed(last[:-1]), start=1):
            # No agreement goes past a BEGIN, so an index below zero decides nothing.
            agree &= self._text[np.maximum(places - back, 0)] == token
            if not agree.any():
                break
            lengths += agree
        tokens, which = np.unique(self._text[places + 1], return_inverse=True)
        return tokens, np.bincount(which, lengths**2)
