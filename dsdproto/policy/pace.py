"""Whether drafts pay: a verifier's pace with its drafters beside its pace alone, both as they were measured.

Leaders decide with the cost model (:mod:`dsdproto.policy._planner`), and only record both speeds here.
:meth:`Pace.observe` remains for programs that time whole rounds themselves, and works as follows.

A drafter on the target's own machine takes processor and memory from it, and no message says how much.
So drafters rest for a few rounds now and then, and the tokens per second of both ways are compared::

    DRAFTING -- TRIAL rounds --> is the target alone known to be slower? -- yes --> DRAFTING
       ^                                     | no
       |                                     v
       +------ drafts were faster -------- RESTING (a few rounds; if it is faster so, many)

A loss that a hard stretch of text may explain is not believed at once: the trial goes on, APPEALS times at most.

One object serves one verifier with one set of drafters, over all sessions that have these: what one session showed
spares the next the trial.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, replace
from math import sqrt

GAIN = 0.1
"""Weight of a new round in a pace."""
TRIAL = 12
"""Rounds with drafts before they are judged."""
APPEALS = 2
"""Further trials before a long rest, for drafters that may only have been unlucky."""
READY = 16
"""Rounds that drafters may take to read a prompt before their trial begins without drafts."""
PROBE = 4
"""Rounds without, where the target's own pace is not known well enough."""
SETTLED = 2
"""Rounds after which drafters that were sent to rest have ended what they were at."""
LEAST_REST, LONGEST_REST = 64, 1024
"""Rounds that drafters rest where the target is faster alone; four times as many after each trial in vain."""
MARGIN = 1.03
"""Paces nearer than this are the same."""
CLEAR = 1.5
"""A speed-up from which on an old measurement of the target alone need not be renewed."""
STALE = 384
"""Rounds after which it is old: contexts grow, and machines get other work."""
QUICK = 0.003
"""Seconds of a forward below which there is nothing to compare: messages take as long."""
CROWD = 0.2
"""Share of a verifier in the hands of others from which on a session's pace says nothing about its drafters."""


@dataclass(slots=True)
class Mean:
    """Seconds per token, lately."""

    seconds: float = 0.0
    tokens: float = 0.0
    rounds: int = 0

    def add(self, seconds: float, tokens: int) -> None:
        self.rounds += 1
        gain = max(GAIN, 1 / self.rounds)  # the first few count alike
        self.seconds += gain * (seconds - self.seconds)
        self.tokens += gain * (tokens - self.tokens)

    @property
    def value(self) -> float:
        """0: not measured."""
        return self.seconds / self.tokens if self.tokens else 0.0


@dataclass(slots=True)
class Pace:
    """``observe`` each verdict; while ``resting``, drafters get no credit and the target goes on alone."""

    resting: bool = False
    judged: bool = False
    """of a rest: the target was found to be faster so, and it is a long one"""
    drafted: Mean | None = None
    alone: Mean | None = None
    left: int = TRIAL
    """rounds until the next judgement"""
    rest: int = LEAST_REST
    still: int = 0
    """rounds for which no drafter has worked"""
    age: int = 0
    """rounds since the target alone was measured"""
    fresh: int = READY
    """rounds within which drafters may still be reading the prompt; 0: they have begun"""
    met: frozenset[Hashable] = frozenset()
    """the drafters that had their trial"""
    appeals: int = APPEALS
    """that are left"""

    def for_other_drafters(self) -> Pace:
        """What holds of the verifier whoever drafts."""
        return Pace(alone=self.alone and replace(self.alone), age=self.age)

    @property
    def speedup(self) -> float | None:
        """Tokens per second with drafts over those of the target alone; None: not known yet.

        At most what a round brings: a forward that checks drafts takes no less time than one without.
        """
        if self.drafted is None or self.alone is None or not self.drafted.value:
            return None
        return min(self.alone.value / self.drafted.value, self.drafted.tokens)

    def begin(self) -> None:
        """Another session: drafters have its prompt to read."""
        self.fresh = READY

    def observe(
        self,
        tokens: int,
        drafts: int,
        seconds: float | None,
        drafters: frozenset[Hashable],
        forward: float,
        crowd: float,
    ) -> None:
        """A round brought ``tokens`` tokens ``seconds`` after the one before; None: it was not timed.

        :param drafts: nodes that were verified in it.
        :param drafters: names of those that are attached to its session.
        :param forward: seconds of a forward of one row.
        :param crowd: share of the verifier that other sessions have, 0 to 1.
        """
        working = bool(drafters) and not self.resting
        self.still = 0 if working else self.still + 1
        self.age += 1
        if not drafters <= self.met:
            # What was measured without them says nothing about these, and they are not to wait for the end of a rest.
            self.met |= drafters
            self.rest = LEAST_REST
            self._try()
        elif crowd > CROWD or forward < QUICK:
            self._try()
        elif working:
            self.fresh = 0 if drafts else max(self.fresh - 1, 0)
            if not self.fresh and seconds is not None:
                self.drafted = self.drafted or Mean()
                self.drafted.add(seconds, tokens)
                self._count()
        else:
            if self.still > SETTLED and seconds is not None:
                self.alone, self.age = self.alone or Mean(), 0
                self.alone.add(seconds, tokens)
            if self.resting:  # else it is a session that wants no drafters
                self._count()

    def _count(self) -> None:
        self.left -= 1
        if self.left > 0:
            return
        speedup = self.speedup
        if not self.resting:
            if speedup is None or (self.age > STALE and speedup < CLEAR):
                self.resting, self.judged, self.left = True, False, PROBE
            elif speedup * MARGIN >= 1.0:
                self.left, self.rest, self.appeals = TRIAL, LEAST_REST, APPEALS
            elif self._appeal(speedup):
                self.left = TRIAL
            else:
                self.resting, self.judged, self.left = True, False, PROBE
        elif self.judged:
            self._try()
        elif speedup is not None and speedup < 1.0 and not self._appeal(speedup):
            self.judged, self.left, self.rest = True, self.rest, min(4 * self.rest, LONGEST_REST)
        else:
            self.resting, self.left, self.fresh = False, TRIAL, READY

    def _appeal(self, speedup: float) -> bool:
        """Take an appeal, if the loss lies within the standard error of a trial. The tokens of a round are about
        geometric, so drafters that are never right have no such error.
        """
        assert self.drafted is not None
        error = sqrt(max(1.0 - 1.0 / self.drafted.tokens, 0.0) / TRIAL)
        if not self.appeals or speedup * (1.0 + error) < 1.0:
            return False
        self.appeals -= 1
        return True

    def _try(self) -> None:
        """Drafters work, and are judged by what comes from here on."""
        self.resting, self.drafted, self.left, self.fresh = False, None, TRIAL, READY
