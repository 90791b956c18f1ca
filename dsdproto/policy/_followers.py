"""Decide whether a session gets a follower (a hot standby verifier that keeps its KV cache), and choose one.

A follower spends idle time on the session, and saves the user from waiting for a new prefill after a failover.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class FollowerCandidate:
    """A candidate follower, as seen by the leader."""

    busy: float = 0.0
    """fraction of its time spent on other sessions"""
    together: bool = False
    """whether it shares a machine with the session's verifier, so that both may fail together"""


@dataclass(frozen=True, slots=True)
class FollowerPolicy:
    """The policy for when a session gets a follower, and which verifier that is."""

    least_seconds: float = 0.5
    """minimum prefill time of a session, in seconds, that justifies a follower"""
    most_busy: float = 0.75
    """maximum utilization, 0 to 1, at which a verifier is given more sessions to follow"""

    def pays(self, seconds: float) -> bool:
        """Return whether a session whose prefill takes ``seconds`` should have a follower."""
        return seconds >= self.least_seconds

    def choose(self, places: Sequence[FollowerCandidate], draw: int) -> int | None:
        """Return the index of the less busy of two random candidates, or None if none qualifies.

        Always taking the best would send all sessions of a failed verifier to the same replacement.

        :param draw: a large random number.
        """
        eligible = [index for index, place in enumerate(places) if place.busy <= self.most_busy]
        if not eligible:
            return None
        separate = [index for index in eligible if not places[index].together]
        eligible = separate or eligible
        first = eligible.pop(draw % len(eligible))
        if not eligible:
            return first
        second = eligible[draw // (len(eligible) + 1) % len(eligible)]
        return min(first, second, key=lambda index: places[index].busy)
