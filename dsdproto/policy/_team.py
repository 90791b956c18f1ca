"""What was learned of a verifier with one set of drafters. It says nothing about sessions that have other drafters."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field

from dsdproto.policy.lag import LagEstimator
from dsdproto.policy.pace import Pace
from dsdproto.policy.worth import Worth


@dataclass(slots=True)
class Team:
    """Drafters that work for the same sessions, each by a name that outlasts a session."""

    pace: Pace
    worths: dict[Hashable, Worth] = field(default_factory=dict)
    lags: dict[Hashable, LagEstimator] = field(default_factory=dict)
    """as the last session left them"""
    break_even: float | None = None
    """while the verifier's own drafter rests in favour of another: its slowdown from which on that pays"""
