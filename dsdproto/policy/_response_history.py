"""Store earlier responses on a drafter, so that it can draft from them in later sessions (spec/remembering.md).

Responses are partitioned by the leader and cache namespace that own them. Each partition has its own quota and is
never evicted for another, so one owner's text cannot affect what another observes.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from dsdproto.policy._bounds import GATEWAY_RATIO, within_share
from dsdproto.policy.acceptance import AcceptanceEstimator

MAX_OWNER_TOKENS = 8192
"""Maximum tokens per owner. A few hundred suffice to learn a format, and all are searched for each draft token."""
MAX_OWNERS = 64
RESPONSE_TTL_S = 3600.0
"""Seconds after which a stored response expires."""

Owner = tuple[bytes, bytes]
"""(node id of the leader, cache namespace that the leader specified)"""


@dataclass(slots=True)
class OwnerHistory:
    """The stored responses of one owner."""

    answers: deque[tuple[float, tuple[int, ...]]] = field(default_factory=deque)
    """(expiry time, tokens) of each response, oldest first"""
    acceptance: AcceptanceEstimator = field(default_factory=AcceptanceEstimator)
    """acceptance rate of drafts from these responses, by confidence score. Sharing it would leak how they are used"""


@dataclass(slots=True)
class ResponseHistory:
    """Stored responses of all owners. Times are in seconds."""

    shelves: dict[Owner, OwnerHistory] = field(default_factory=dict)

    def keep(self, owner: Owner, answer: tuple[int, ...], acceptance: AcceptanceEstimator, now: float) -> None:
        """Store a response, and evict the owner's oldest ones if it exceeds its token quota.

        A new owner is ignored if its leader already uses its fair share of the MAX_OWNERS partitions.
        """
        held, free = sum([leader == owner[0] for leader, _ in self.shelves]), MAX_OWNERS - len(self.shelves)
        if not answer or not (owner in self.shelves or within_share(held, free, GATEWAY_RATIO)):
            return
        responses = self.shelves.setdefault(owner, OwnerHistory(acceptance=acceptance)).answers
        responses.append((now + RESPONSE_TTL_S, answer[:MAX_OWNER_TOKENS]))
        size = sum([len(tokens) for _, tokens in responses])
        while size > MAX_OWNER_TOKENS:
            size -= len(responses.popleft()[1])

    def expire(self, now: float) -> float | None:
        """Evict expired responses. Return the time of the next expiry, or None if no response is left."""
        for owner, history in list(self.shelves.items()):
            while history.answers and history.answers[0][0] <= now:
                history.answers.popleft()
            if not history.answers:
                del self.shelves[owner]
        return min([history.answers[0][0] for history in self.shelves.values()], default=None)
