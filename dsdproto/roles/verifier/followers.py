"""Schedule hot-standby work: this verifier follows other verifiers' sessions to keep a KV cache ready for failover.

The leader sends new tokens in FOLLOW messages, and the verifier acknowledges them with FOLLOWED once they are cached.
This work has the lowest priority, because no user is waiting for it (SPEC.md, clauses V-14 to V-16)::

    ASSIGN follow 1 --> BEHIND --all computed: FOLLOWED--> CAUGHT UP --FOLLOW--> BEHIND ...
                           +------------ VERIFY: becomes a normal session ------+

Audits of another verifier's output (clause V-25) use the same queue. An audit receives no further tokens, gets
no guaranteed share of the time, and never displaces cached prefixes.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable
from dataclasses import dataclass, field
from typing import Protocol

from dsdproto.effects import Key
from dsdproto.policy.admission import Admission, Tenant
from dsdproto.policy.batching import next_prefill
from dsdproto.prefix import PrefixChain
from dsdproto.roles.work import Walked

FOLLOW = "follow"
"""Timer: followers may run again."""
FOLLOWER_CHUNK_SIZE = 16
"""Maximum positions per follower job, which bounds the delay for a VERIFY that arrives meanwhile."""
TIME_SHARE_DIVISOR = 16
"""While other sessions are active, followers get one in this many seconds of the verifier's time."""
IDLE_AFTER_S = 0.25
"""Seconds without a VERIFY after which the verifier counts as idle."""
MAX_OWED = 2
"""Maximum acknowledgments that may be outstanding for one session."""
CHECK_EVERY = 4
"""One in this many FOLLOW messages is verified like a draft instead of only prefilled (clause V-21)."""


class FollowedSession(Tenant, Protocol):
    """The view of a verifier's session that following needs."""

    key: Key
    chain: PrefixChain
    cached: int
    assigned: bool
    """whether ASSIGNED was sent; FOLLOWED must not precede it"""

    @property
    def missing(self) -> int:
        """Positions to be computed before the next request can be scored."""
        ...


@dataclass(slots=True)
class Follower[S: FollowedSession]:
    """A followed or audited session, and the progress of checking its tokens."""

    session: S
    owed: list[int]
    """positions that are not acknowledged yet, ascending"""
    told: int = 0
    """number of FOLLOW messages received"""
    check: int | None = None
    """position from which tokens are verified instead of only prefilled"""
    differs: int | None = None
    """first position at which this target chooses a different token; cleared once reported"""
    audit: bool = False
    """whether all tokens from ``check`` on are verified"""
    own: tuple[int, int] | None = None
    """for an audit, this target's token at ``differs``, and its lead over the runner-up"""


@dataclass(slots=True)
class Followers[S: FollowedSession]:
    """All sessions that a verifier follows or audits, the most recently updated last."""

    all: dict[Key, Follower[S]] = field(default_factory=dict)
    asked: float = float("-inf")
    """time of the last VERIFY or VERDICT"""
    served: float = float("-inf")
    """last time that a normal session was computed or admitted, which suggests that a VERIFY is imminent"""
    _paused_until: float = float("-inf")
    """time until which followers may not run, unless the verifier is idle"""
    _last: Hashable | None = None

    def take(self, session: S, owed: list[int], admission: Admission[S]) -> bool:
        """Start following a session. Return False if there is no capacity."""
        if admission.waiting or not self._fits(admission, session):
            return False
        self.all[session.key] = Follower(session, owed)
        return True

    def audit(self, session: S, start: int, admission: Admission[S], kept: int) -> bool:
        """Start auditing a session from position ``start``. Return False if there is no capacity.

        :param kept: positions reserved for the cached prefixes of ended sessions.
        """
        # Leave capacity for the tokens that the admitted sessions are still expected to generate.
        growth = sum([admission.forecast.growth(each) for each in admission.inside.values()])
        self.all[session.key] = Follower(session, [session.chain.position], check=start, audit=True)
        if admission.waiting or not self._fits(admission, more=kept + growth):
            del self.all[session.key]
            return False
        return True

    def heard(self, key: Key) -> Follower[S]:
        """Return a follower and mark it as most recently updated, so that it is evicted last."""
        follower = self.all[key] = self.all.pop(key)
        return follower

    def in_the_way(self, admission: Admission[S], kept: int = 0) -> list[S]:
        """Evict and return the followers whose capacity is needed, least recently updated first.

        :param kept: see :meth:`audit`. Audits are also evicted in favor of these positions.
        """
        evicted: list[S] = []
        for key in [key for key, each in self.all.items() if each.audit]:
            if not self._fits(admission, more=kept):
                evicted.append(self.all.pop(key).session)
        while self.all and not self._fits(admission):
            evicted.append(self.all.pop(next(iter(self.all))).session)
        return evicted

    def _fits(self, admission: Admission[S], also: S | None = None, more: int = 0) -> bool:
        """Return whether all followers fit alongside the admitted sessions, ``also``, and ``more`` positions."""
        sessions = [follower.session for follower in self.all.values()]
        sessions += [] if also is None else [also]
        admitted = list(admission.inside.values())
        if len(admitted) + len(sessions) > admission.sessions:
            return False
        if admission.positions is None:
            return True
        expected = [each.size for each in sessions] + [each.size for each in admitted]
        if also is not None:  # Allow for growth, so that a new follower is not evicted right away.
            expected += [admission.forecast.growth(each) for each in (*admitted, also)]
        return sum(expected) + more <= admission.positions

    @property
    def size(self) -> int:
        """KV cache positions used by all followers."""
        return sum([follower.session.size for follower in self.all.values()])

    def next(self, now: float, without: Collection[Key]) -> tuple[Follower[S] | None, float | None]:
        """Return (the follower to run next, None), or else (None, the time to check again if there is one)."""
        pending = {key: each for key, each in self.all.items() if self._has_work(each) and key not in without}
        idle_at = max(self.asked, self.served) + IDLE_AFTER_S
        runnable = {key: each for key, each in pending.items() if now >= idle_at or not each.audit}
        if not runnable:
            return None, idle_at if pending else None
        resume_at = min(self._paused_until, self.asked + IDLE_AFTER_S)
        if now < resume_at:
            return None, resume_at
        key = next_prefill(runnable, self._last)
        assert key is not None
        return runnable[key], None

    def begin(self, follower: Follower[S]) -> None:
        """Record that a follower's job starts. Skip its spot check if its prefix has to be prefilled first."""
        self._last = follower.session.key
        if follower.check is not None and follower.session.cached < follower.check - 1 and not follower.audit:
            follower.check = None

    def overdue(self, now: float) -> bool:
        """Return whether followers have waited so long for an idle gap that they must preempt other sessions."""
        return now >= self._paused_until + IDLE_AFTER_S and any(
            self._has_work(each) and not each.audit for each in self.all.values()
        )

    @staticmethod
    def _has_work(follower: Follower[S]) -> bool:
        """Return whether a follower has tokens to check or prefill."""
        return follower.check is not None or (follower.session.missing > 0 and not follower.audit)

    @staticmethod
    def judged(follower: Follower[S], walk: Walked, position: int) -> None:
        """Record the result of checking another verifier's tokens against this target (clauses V-21 and V-25).

        :param walk: the scoring result; ``accepted`` is the number of checked tokens that this target also chose.
        :param position: length of the session's token sequence.
        """
        session, check = follower.session, follower.check
        assert check is not None
        if follower.audit and follower.differs is not None:
            follower.own, follower.check = (walk.tokens[0], walk.margin), None
            return
        at = session.cached = check + walk.accepted
        if walk.accepted < min(FOLLOWER_CHUNK_SIZE, position - check):
            follower.differs = at
        if not follower.audit:
            follower.check = None
        elif follower.differs is not None:
            follower.check, follower.owed = at, [at]
        else:
            follower.check = at if at < position else None

    def worked(self, seconds: float, now: float) -> None:
        """Record that a follower's job took ``seconds``, and pause followers to keep them within their share."""
        self._paused_until = now + (TIME_SHARE_DIVISOR - 1) * seconds

    def answers(self) -> Iterable[tuple[Key, int, int | None]]:
        """Yield (key, position, first mismatch or None) once for each acknowledgment that is due."""
        for key, follower in self.all.items():
            if not follower.session.assigned:
                continue
            done = follower.session.cached + 1
            while follower.owed and follower.owed[0] <= done and follower.check is None:
                yield key, follower.owed.pop(0), follower.differs
                follower.differs = None
