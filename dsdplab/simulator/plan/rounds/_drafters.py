"""Simulated drafters. Each drafts one token per session and forward pass, and sends those likely to be accepted.

This mirrors :mod:`dsdproto.roles.drafter`, with a chain instead of a tree. The drafter's first choice matches the
target at every position before :attr:`Draft.wrong`, and the chain is wrong from there on.

Acceptance probabilities are stored as quantized negative logarithms, so per-token scores add up to a path's cost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import accumulate
from math import inf
from typing import Any, Protocol

from dsdplab.simulator.plan._transit import OneWayLink
from dsdplab.simulator.plan.acceptance import Process
from dsdplab.simulator.plan.forwards import DraftTimer
from dsdplab.simulator.plan.rounds.traffic import Interferes, send
from dsdplab.simulator.plan.sizes import propose_bytes
from dsdplab.simulator.plan.world import PlanWorld
from dsdproto.policy.acceptance import AcceptanceEstimator, probability_of
from dsdproto.policy.flush import FlushPolicy


class ProbabilityTable(dict[int, float]):
    """Probability that a whole path is accepted, by the path's cost (its quantized negative log probability)."""

    def __missing__(self, cost: int) -> float:
        return 0.0


PROBABILITY_BY_COST = ProbabilityTable(enumerate(map(probability_of, range(1 << 10))))
ATTACHED_BYTES = 18  # size of an ATTACHED message
NEVER = 1 << 60
"""A position that no stream reaches."""


class _DrafterHandle(Protocol):
    """The leader's state for this drafter in one session, which receives its proposals."""

    # Queues a proposal that arrives at time `at`, and first differs from the target at position `wrong`.
    def hears(self, at: float, position: int, scores: list[int], wrong: int) -> None: ...


def acceptance_probabilities(costs: Iterable[int]) -> Iterable[float]:
    """Return the acceptance probability of each token of a draft chain."""
    return map(PROBABILITY_BY_COST.__getitem__, accumulate(costs))


@dataclass(slots=True, eq=False)
class Draft:
    """A drafter's state for one session."""

    number: int
    """The request's number, which determines its random acceptance."""
    prompt: int  # length in tokens
    position: int
    """Length of the prefix, as known to the drafter."""
    end: int
    """Length at which the stream ends. Nothing is drafted beyond it."""
    rank_at: Callable[[int, int], tuple[int, tuple[int, ...]]]
    """The acceptance process: returns the rank of the target's token at a position, and the candidates' scores."""
    credit: int
    """Maximum number of drafts that may be outstanding."""
    window: int
    """Number of drafts that the leader asks to be sent at once."""
    seat: _DrafterHandle
    back: OneWayLink | None
    """The link to the leader."""
    flush: FlushPolicy = field(default_factory=lambda: FlushPolicy(0.0))
    scores: list[int] = field(default_factory=list)
    """Calibrated scores of the draft tokens."""
    raw: list[int] = field(default_factory=list)
    """The same scores before calibration, as produced by the model."""
    cost: int = 0
    """Sum of ``scores``."""
    sent: int = 0
    """Number of draft tokens that were sent to the leader."""
    wrong: int = NEVER
    """First position at which the chain differs from the target."""
    there: bool = True
    """Whether the session is still attached."""
    busy: bool = False
    """Whether the chain's next token is being computed."""
    void: bool = False
    """Whether a token is still being computed for a discarded chain."""
    spare: bool = False
    """Whether the next token is computed but held back, as too unlikely or beyond the credit."""
    read: bool = False
    """Whether the prompt has been prefilled."""
    alarm: float | None = None
    """Time at which the unsent drafts will be sent."""


@dataclass(slots=True, eq=False)
class Drafter:
    """The drafter role of one node.

    The drafter is simulated lazily, on its own clock. Its state matters only when a leader chooses among drafts, and
    :meth:`catch_up` then processes all pending events at once.
    """

    world: PlanWorld
    forwards: DraftTimer
    process: Process
    """The random process that decides which drafts match the target."""
    floor: int
    """Maximum cost of a path that is still worth drafting."""
    sessions_per_job: int
    max_sessions: int
    acceptance: AcceptanceEstimator = field(default_factory=AcceptanceEstimator)
    drafts: dict[int, Draft] = field(default_factory=dict)
    now: float = 0.0
    """Time of the event being processed."""
    watched: int = 0
    """Number of sessions whose leader is blocked, waiting for this drafter."""
    _events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = field(default_factory=list)
    """Heap of incoming messages and timers."""
    _order: int = 0
    _sessions: tuple[Draft, ...] = ()
    _job: Sequence[Draft] = ()
    """The sessions in the running job."""
    _began: float = 0.0
    _ends: float = inf
    _forward: float = 0.0
    """Seconds of the running job that are spent in the forward pass."""
    _turn: int = 0

    # ------------------------------------------------------------ the drafter's clock

    def at(self, time: float, action: Callable[..., None], *args: Any) -> None:
        """Schedule an action on the drafter's clock."""
        self._order = order = self._order + 1
        heappush(self._events, (time, order, action, args))
        if self.watched:
            self.world.at(time, self.catch_up, time)

    def catch_up(self, until: float) -> None:
        """Process all of the drafter's events up to time `until`."""
        events = self._events
        while True:
            ends, next_event = self._ends, events[0][0] if events else inf
            if ends <= next_event:
                if ends > until:
                    return
                self.now = ends
                self._done()
            elif next_event <= until:
                self.now, _, action, args = heappop(events)
                action(*args)
            else:
                return

    def watch(self) -> None:
        """Process events eagerly from now on, because a leader is waiting for drafts."""
        self.catch_up(self.world.now)
        self.watched += 1
        for time in [self._ends, *[each[0] for each in self._events]]:
            if time < inf:
                self.world.at(time, self.catch_up, time)

    # ------------------------------------------------------------ messages from the leader

    def attach(self, draft: Draft) -> None:
        """Start drafting for a session."""
        if len(self.drafts) >= self.max_sessions:
            raise Interferes(
                f"a drafter has {len(self.drafts)} sessions, which is its limit, "
                "so the run needs the slower, message-level simulation"
            )
        draft.flush = FlushPolicy(self.now)
        self.drafts[draft.number] = draft
        self._sessions = tuple(self.drafts.values())
        send(self.world, draft.back, ATTACHED_BYTES, self.now)
        if self._ends == inf:
            self._start()

    def detach(self, draft: Draft) -> None:
        """Stop drafting for a session."""
        draft.there = False
        self.drafts.pop(draft.number, None)
        self._sessions = tuple(self.drafts.values())

    def advance(self, draft: Draft, position: int, limits: tuple[int, int]) -> None:
        """Advance the prefix, keeping the drafts that extend it."""
        if not draft.there:
            return
        root, num_drafts = draft.position, len(draft.scores)
        new_tokens = position - root
        if num_drafts:
            learn = self.acceptance.first.observe
            num_correct = min(new_tokens, num_drafts, draft.wrong - root)
            for score in draft.raw[:num_correct]:
                learn(score, True)
            if num_correct < new_tokens and num_correct < num_drafts:
                learn(draft.raw[num_correct], False)
        draft.position, (draft.credit, draft.window) = position, limits
        if new_tokens <= num_drafts and draft.wrong >= position:
            del draft.scores[:new_tokens], draft.raw[:new_tokens]
            draft.cost, draft.sent = sum(draft.scores), max(0, draft.sent - new_tokens)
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

    # ------------------------------------------------------------ drafting

    def _should_extend(self, draft: Draft) -> bool:
        """Return whether the chain's next token is worth computing."""
        if draft.busy or draft.spare or draft.cost > self.floor:
            return False
        num_drafts = len(draft.scores)
        return num_drafts < draft.credit and draft.position + num_drafts < draft.end

    def _start(self) -> None:
        """Start the next job, if there is work. Call this only when no job is running."""
        job: Sequence[Draft] = self._sessions
        if len(job) != 1:
            job = self._next()
            if not job:
                return
        elif self._should_extend(job[0]):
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
        """Choose the sessions for the next job, round-robin."""
        order = self._sessions
        if not order:
            return ()
        turn = self._turn % len(order)
        chosen = [draft for draft in order[turn:] + order[:turn] if self._should_extend(draft)][: self.sessions_per_job]
        self._turn = turn + len(chosen)
        return chosen

    def _done(self) -> None:
        """Finish the running job and start the next."""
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
        """Append the computed token to the chain, if it is likely enough and within the credit."""
        chain_scores = draft.scores
        num_drafts = len(chain_scores)
        position = draft.position + num_drafts
        rank, scores = draft.rank_at(draft.number, position - draft.prompt)
        raw = scores[0]
        score = self.acceptance.first.cost(raw)
        cost = draft.cost + score
        if (num_drafts and cost > self.floor) or num_drafts >= draft.credit:
            draft.spare = True
            return
        chain_scores.append(score)
        draft.raw.append(raw)
        draft.cost = cost
        if rank and draft.wrong == NEVER:
            draft.wrong = position

    # ------------------------------------------------------------ proposing

    def _propose(self, draft: Draft) -> None:
        """Send the unsent drafts now, or set a timer to send them."""
        now, num_drafts, sent = self.now, len(draft.scores), draft.sent
        waiting = num_drafts - sent
        if waiting < draft.window:
            flush = draft.flush
            prospect = PROBABILITY_BY_COST[draft.cost] if draft.busy or self._should_extend(draft) else 0.0
            gain = 0.0 if sent else sum(acceptance_probabilities(draft.scores))
            next_draft_at = (now if self._ends == inf else self._began) + flush.step if prospect else inf
            due = flush.due(waiting, sent, draft.window, gain, prospect, now, next_draft_at)
            if due > now:
                if due != draft.alarm and due < inf:
                    draft.alarm = due
                    self.at(due, self._on_flush_timer, draft, due)
                return
        start = draft.position + sent
        at = send(self.world, draft.back, propose_bytes(start, waiting), now)
        draft.seat.hears(at, start, draft.scores[sent:], draft.wrong)
        draft.sent = num_drafts
        draft.flush.flushed(now)

    def _on_flush_timer(self, draft: Draft, at: float) -> None:
        """Handle the timer for sending drafts, unless a later one has replaced it."""
        if draft.alarm == at and draft.there:
            draft.alarm = None
            if draft.sent < len(draft.scores):
                self._propose(draft)
