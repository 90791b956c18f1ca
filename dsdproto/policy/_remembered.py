"""What a drafter keeps of earlier answers, and for whom (spec/remembering.md).

Nothing here depends on the text of another owner: each has room of its own, and nobody is pushed out for another one.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from dsdproto.policy._bounds import GATEWAY_RATIO, within_share
from dsdproto.policy.acceptance import AcceptanceEstimator

MOST_TOKENS = 8192
"""Of one owner. Forms are learned from a few hundred, and all of them are searched for each draft token."""
MOST_OWNERS = 64
KEPT = 3600.0
"""Seconds after which an answer is forgotten."""

Owner = tuple[bytes, bytes]
"""Node id of the leader, and the domain that it named."""


@dataclass(slots=True)
class Shelf:
    """One owner's."""

    answers: deque[tuple[float, tuple[int, ...]]] = field(default_factory=deque)
    """until when each is kept, and its tokens; the oldest first"""
    acceptance: AcceptanceEstimator = field(default_factory=AcceptanceEstimator)
    """what scores are worth with these answers at hand. In an estimator of all, others would see how they are used"""


@dataclass(slots=True)
class Remembered:
    """Times are seconds."""

    shelves: dict[Owner, Shelf] = field(default_factory=dict)

    def keep(self, owner: Owner, answer: tuple[int, ...], acceptance: AcceptanceEstimator, now: float) -> None:
        """The owner's oldest answers make room. A new owner's is not kept once its leader has its share of owners."""
        held, free = sum([leader == owner[0] for leader, _ in self.shelves]), MOST_OWNERS - len(self.shelves)
        if not answer or not (owner in self.shelves or within_share(held, free, GATEWAY_RATIO)):
            return
        answers = self.shelves.setdefault(owner, Shelf(acceptance=acceptance)).answers
        answers.append((now + KEPT, answer[:MOST_TOKENS]))
        size = sum([len(tokens) for _, tokens in answers])
        while size > MOST_TOKENS:
            size -= len(answers.popleft()[1])

    def expire(self, now: float) -> float | None:
        """Forget what is too old. Returns when the next answer will be; None: none is left."""
        for owner, shelf in list(self.shelves.items()):
            while shelf.answers and shelf.answers[0][0] <= now:
                shelf.answers.popleft()
            if not shelf.answers:
                del self.shelves[owner]
        return min([shelf.answers[0][0] for shelf in self.shelves.values()], default=None)
