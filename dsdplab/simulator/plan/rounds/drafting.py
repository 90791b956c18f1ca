"""Drafters: each grows a chain below the prefix of its sessions, a token a forward, and sends what is worth it.

As :mod:`dsdproto.roles.drafter`, with a chain in place of a tree: the target's token is the drafter's first choice at
every position before :attr:`Draft.wrong`, and nothing below that position is right.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import accumulate
from math import inf
from typing import Any, Protocol

from dsdplab.simulator.plan.acceptance import Process
from dsdplab.simulator.plan.forwards import Drafting
from dsdplab.simulator.plan.lanes import Lane
from dsdplab.simulator.plan.rounds.traffic import Interferes, send
from dsdplab.simulator.plan.sizes import propose_bytes
from dsdplab.simulator.plan.world import PlanWorld
from dsdproto.policy.acceptance import AcceptanceEstimator, probability_of
from dsdproto.policy.flush import FlushPolicy


class Chances(dict[int, float]):
    """That the stream passes through the end of a path, by the path's cost."""

    def __missing__(self, cost: int) -> float:
        return 0.0


CHANCES = Chances(enumerate(map(probability_of, range(1 << 10))))
ATTACHED_BYTES = 18
NEVER = 1 << 60
"""A position that no stream reaches."""


class _Seat(Protocol):
    def hears(self, at: float, position: int, scores: list[int], wrong: int) -> None: ...


def reach_of(costs: Iterable[int]) -> Iterable[float]:
    """Chance of each node of a chain to be accepted."""
    return map(CHANCES.__getitem__, accumulate(costs))


@dataclass(slots=True, eq=False)
class Draft:
    """One session at its drafter."""

    number: int
    """of the request, which its luck follows from"""
    prompt: int
    position: int
    """length of the prefix, as the drafter knows it"""
    end: int
    """length at which the stream ends: nothing is drafted from there on"""
    rank_at: Callable[[int, int], tuple[int, tuple[int, ...]]]
    """of the acceptance process"""
    credit: int
    window: int
    seat: _Seat
    back: Lane | None
    """to the leader"""
    flush: FlushPolicy = field(default_factory=lambda: FlushPolicy(0.0))
    scores: list[int] = field(default_factory=list)
    """of the chain's nodes, as the drafter has come to think of them"""
    raw: list[int] = field(default_factory=list)
    """as the model thought of them"""
    cost: int = 0
    """sum of ``scores``"""
    sent: int = 0
    """nodes of the chain that the leader was sent"""
    wrong: int = NEVER
    """first position at which the chain is not what the target says"""
    there: bool = True
    """its leader has not let go of it"""
    busy: bool = False
    """the token behind the chain is being computed"""
    void: bool = False
    """a token is being computed behind a chain that was given up"""
    spare: bool = False
    """it is, and was too unlikely, or beyond the credit"""
    read: bool = False
    """its prompt was computed"""
    alarm: float | None = None


@dataclass(slots=True, eq=False)
class Drafter:
    """The drafter role of one node.

    It has a clock of its own: what happens here is of no interest before a leader chooses among drafts, and by then
    all of it is gone through at once (:meth:`catch_up`).
    """

    world: PlanWorld
    forwards: Drafting
    process: Process
    floor: int
    sessions_per_job: int
    max_sessions: int
    acceptance: AcceptanceEstimator = field(default_factory=AcceptanceEstimator)
    drafts: dict[int, Draft] = field(default_factory=dict)
    now: float = 0.0
    """when what is gone through happened"""
    watched: int = 0
    """leaders that do nothing until they hear from here"""
    _todo: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = field(default_factory=list)
    """messages that come, and alarms"""
    _order: int = 0
    _sessions: tuple[Draft, ...] = ()
    _job: Sequence[Draft] = ()
    """whose next tokens are being computed"""
    _began: float = 0.0
    _ends: float = inf
    _forward: float = 0.0
    """seconds of the job that its forward takes"""
    _turn: int = 0

    # ------------------------------------------------------------ its own time

    def at(self, time: float, action: Callable[..., None], *args: Any) -> None:
        """Something will happen here."""
        self._order = order = self._order + 1
        heappush(self._todo, (time, order, action, args))
        if self.watched:
            self.world.at(time, self.catch_up, time)

    def catch_up(self, until: float) -> None:
        """Go through all that has happened here by then."""
        todo = self._todo
        while True:
            ends, comes = self._ends, todo[0][0] if todo else inf
            if ends <= comes:
                if ends > until:
                    return
                self.now = ends
                self._done()
            elif comes <= until:
                self.now, _, action, args = heappop(todo)
                action(*args)
            else:
                return

    def watch(self) -> None:
        """From now on all happens in its time, as a leader waits for it."""
        self.catch_up(self.world.now)
        self.watched += 1
        for time in [self._ends, *[each[0] for each in self._todo]]:
            if time < inf:
                self.world.at(time, self.catch_up, time)

    # ------------------------------------------------------------ what a leader says

    def attach(self, draft: Draft) -> None:
        """A session to draft for."""
        if len(self.drafts) >= self.max_sessions:
            raise Interferes(f"a drafter has {len(self.drafts)} sessions, which is its limit")
        draft.flush = FlushPolicy(self.now)
        self.drafts[draft.number] = draft
        self._sessions = tuple(self.drafts.values())
        send(self.world, draft.back, ATTACHED_BYTES, self.now)
        if self._ends == inf:
            self._start()

    def detach(self, draft: Draft) -> None:
        """The session is over, or goes on without."""
        draft.there = False
        self.drafts.pop(draft.number, None)
        self._sessions = tuple(self.drafts.values())

    def advance(self, draft: Draft, position: int, limits: tuple[int, int]) -> None:
        """The prefix has grown: what hangs below its end is kept."""
        if not draft.there:
            return
        root, nodes = draft.position, len(draft.scores)
        grown = position - root
        if nodes:
            learn = self.acceptance.first.observe
            right = min(grown, nodes, draft.wrong - root)
            for score in draft.raw[:right]:
                learn(score, True)
            if right < grown and right < nodes:
                learn(draft.raw[right], False)
        draft.position, (draft.credit, draft.window) = position, limits
        if grown <= nodes and draft.wrong >= position:
            del draft.scores[:grown], draft.raw[:grown]
            draft.cost, draft.sent = sum(draft.scores), max(0, draft.sent - grown)
            if draft.spare:
                draft.spare = False
                self._grow(draft)
        else:
            draft.scores, draft.raw, draft.cost, draft.sent = [], [], 0, 0
            draft.void = draft.void or draft.busy
            draft.wrong, draft.busy, draft.spare = NEVER, False, False
        draft.flush.advanced(self.now)
        if self._ends == inf:
            self._start()
        if draft.sent < len(draft.scores):
            self._propose(draft)

    # ------------------------------------------------------------ growing

    def _open(self, draft: Draft) -> bool:
        """Whether the token behind the chain is worth computing."""
        if draft.busy or draft.spare or draft.cost > self.floor:
            return False
        nodes = len(draft.scores)
        return nodes < draft.credit and draft.position + nodes < draft.end

    def _start(self) -> None:
        """Begin the next job, if there is something to compute. None runs."""
        job: Sequence[Draft] = self._sessions
        if len(job) != 1:
            job = self._next()
            if not job:
                return
        elif self._open(job[0]):
            self._turn = 1
        else:
            self._turn = 0
            return
        context = prompt = 0
        for draft in job:
            draft.busy = True
            context += draft.position
            if not draft.read:
                draft.read = True
                prompt += draft.position - 1
        count = len(job)
        self._forward, took = self.forwards.seconds(count, count, context, prompt)
        self._job, self._began = job, self.now
        self._ends = ends = self.now + took
        if self.watched:
            self.world.at(ends, self.catch_up, ends)

    def _next(self) -> Sequence[Draft]:
        """Of several sessions those whose next tokens are computed together, one after the other."""
        order = self._sessions
        if not order:
            return ()
        turn = self._turn % len(order)
        chosen = [draft for draft in order[turn:] + order[:turn] if self._open(draft)][: self.sessions_per_job]
        self._turn = turn + len(chosen)
        return chosen

    def _done(self) -> None:
        """The job is over, and the next one begins."""
        job, forward, self._ends = self._job, self._forward, inf
        for draft in job:
            if draft.void:
                draft.void = False
            else:
                draft.busy = False
                self._grow(draft)
            draft.flush.stepped(forward)
        self._start()
        for draft in job:
            if draft.sent < len(draft.scores) and draft.there:
                self._propose(draft)

    def _grow(self, draft: Draft) -> None:
        """The token behind the chain joins it, if it is likely enough and there is credit."""
        own = draft.scores
        nodes = len(own)
        position = draft.position + nodes
        rank, scores = draft.rank_at(draft.number, position - draft.prompt)
        raw = scores[0]
        score = self.acceptance.first.cost(raw)
        cost = draft.cost + score
        if (nodes and cost > self.floor) or nodes >= draft.credit:
            draft.spare = True
            return
        own.append(score)
        draft.raw.append(raw)
        draft.cost = cost
        if rank and draft.wrong == NEVER:
            draft.wrong = position

    # ------------------------------------------------------------ proposing

    def _propose(self, draft: Draft) -> None:
        """Send what is there, or see to it that it is sent in time."""
        now, nodes, sent = self.now, len(draft.scores), draft.sent
        waiting = nodes - sent
        if waiting < draft.window:
            flush = draft.flush
            prospect = CHANCES[draft.cost] if draft.busy or self._open(draft) else 0.0
            gain = 0.0 if sent else sum(reach_of(draft.scores))
            more = (now if self._ends == inf else self._began) + flush.step if prospect else inf
            due = flush.due(waiting, sent, draft.window, gain, prospect, now, more)
            if due > now:
                if due != draft.alarm and due < inf:
                    draft.alarm = due
                    self.at(due, self._ring, draft, due)
                return
        start = draft.position + sent
        at = send(self.world, draft.back, propose_bytes(start, waiting), now)
        draft.seat.hears(at, start, draft.scores[sent:], draft.wrong)
        draft.sent = nodes
        draft.flush.flushed(now)

    def _ring(self, draft: Draft, at: float) -> None:
        if draft.alarm == at and draft.there:
            draft.alarm = None
            if draft.sent < len(draft.scores):
                self._propose(draft)
