"""Simulated leaders, which choose each session's drafts to verify and apply the verdicts.

This mirrors :mod:`dsdproto.roles.leader.rounds`, with a chain instead of a trie.

There are no real tokens. Drafts are represented by their quantized negative log probabilities, and the position at
which they first differ from the target.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Protocol

from dsdplab.simulator.plan.rounds._drafters import NEVER, Draft, Drafter, acceptance_probabilities
from dsdplab.simulator.plan.rounds.sessions import DrafterHandle, PendingRequest, Session
from dsdplab.simulator.plan.rounds.traffic import Interferes, Links, send
from dsdplab.simulator.plan.sizes import advance_bytes, block_bytes, head_bytes, opened_bytes, size_of
from dsdplab.simulator.plan.world import PlanWorld
from dsdproto.policy.cost import CostModel
from dsdproto.policy.lag import GIVE_UP, LagEstimator
from dsdproto.policy.windows import CROWDED, Adaptive, Arrival, Choice, Outlook, Round
from dsdproto.registry import DetachReason
from dsdproto.roles.leader.config import LeaderConfig
from dsdproto.roles.leader.rounds import HELP_GAIN, OVERHEAD_SMOOTHING
from dsdproto.roles.leader.session import WASTE_CAUSES
from dsdproto.trie_types import Waste
from dsdproto.wire.messages import Detach

NO_DRAFTS = Choice(0)
DETACH_BYTES = size_of(Detach(reason=int(DetachReason.SESSION_ENDED)))
# Indexes into a session's counters of wasted drafts, by cause.
STALE, WRONG, LATE, ORPHAN, UNVERIFIED = map(
    WASTE_CAUSES.index, (Waste.STALE, Waste.WRONG, Waste.LATE, Waste.ORPHAN, Waste.UNVERIFIED)
)


class _Verifier(Protocol):
    def assign(self, session: Session) -> None: ...
    def request(self, session: Session) -> None: ...


class _Clients(Protocol):
    def block(self, question: PendingRequest, tokens: int, at: float) -> None: ...
    def end(self, session: Session) -> None: ...


@dataclass(slots=True, eq=False)
class Leader:
    """The leader role of one node, whose verifier is on the same node."""

    world: PlanWorld
    name: str
    config: LeaderConfig
    most_nodes: int
    """Maximum draft tokens per verification request."""
    links: Links
    verifier: _Verifier = field(init=False)
    clients: _Clients = field(init=False)
    drafters: dict[str, Drafter] = field(default_factory=dict)
    """Linked drafters by node name, in the order in which they were linked."""
    drafts: Counter[str] = field(default_factory=Counter)
    """Number of this leader's sessions on each drafter."""
    lags: dict[str, LagEstimator] = field(default_factory=dict)
    """Each drafter's lag estimate at the end of its last session."""
    cost: CostModel = field(default_factory=CostModel)
    sessions: int = 0
    _forward: tuple[int, float] = (0, 0.0)
    """Rows and seconds of the forward pass whose verdicts are being applied."""
    _unobserved: int = 0
    """Number of verdicts from that pass that :attr:`cost` has not observed yet."""

    # ------------------------------------------------------------ opening

    def open(self, question: PendingRequest, attach_bytes: int) -> None:
        """Open a session for a client's request."""
        request, now, config = question.request, self.world.now, self.config
        if self.sessions >= config.max_sessions:
            raise Interferes(
                f"{self.name} has {self.sessions} sessions, which is its limit, "
                "so the run needs the slower, message-level simulation"
            )
        self.sessions += 1
        end = request.prompt + request.output
        max_rows = self.most_nodes + 1
        session = Session(
            question, request.number, request.prompt, request.prompt, end, now, max_rows, config.window_policy(),
            verified_at=now,
        )  # fmt: skip
        self.verifier.assign(session)
        if self.drafters and self.config.max_drafters:
            self._attach(session, attach_bytes)
        send(self.world, question.back, opened_bytes(session.position), now)
        if self.next_round(session):
            self.verifier.request(session)

    def _attach(self, session: Session, attach_bytes: int) -> None:
        """Attach the drafter on the client's own node, which is the closest, or else the least loaded one."""
        own, drafts = session.question.node.name, self.drafts
        name = own if own in self.drafters else min(self.drafters, key=lambda each: drafts[each])
        drafts[name] += 1
        to, back = self.links.of(self.name, name)
        drafter, limits = self.drafters[name], session.window.limits(self.config.credit, self.config.window)
        handle = session.seat = DrafterHandle(self, session, drafter, name, to, limits)
        handle.lag = self.lags.get(name, handle.lag).for_next_session()
        handle.draft = Draft(
            session.question.request.number,
            session.prompt,
            session.position,
            session.end,
            drafter.process.rank_at,
            *limits,
            handle,
            back,
        )
        size = attach_bytes + sum([head_bytes(limit) - 1 for limit in limits])
        drafter.at(send(self.world, to, size, self.world.now), drafter.attach, handle.draft)

    # ------------------------------------------------------------ proposals

    def _receive_proposals(self, session: Session) -> None:
        """Process the proposals that have arrived by now."""
        handle, now = session.seat, self.world.now
        if handle is None:
            return
        handle.drafter.catch_up(now)
        in_flight = handle.coming
        while in_flight and in_flight[0][1] <= now:
            self._add_proposal(session, handle, *in_flight.popleft()[1:])

    def heard(self, session: Session) -> None:
        """Handle the arrival of drafts that a session is waiting for."""
        self._receive_proposals(session)
        if session.waits and self.next_round(session):
            self.verifier.request(session)

    def _add_proposal(
        self, session: Session, handle: DrafterHandle, at: float, position: int, scores: list[int], wrong: int
    ) -> None:
        """Process a proposed chain that starts at ``position`` and differs from the target from ``wrong`` on."""
        count, root, waste = len(scores), session.position, session.waste
        session.drafted += count
        handle.sent += count
        handle.spoke = True
        handle.lag.proposed(at, position if position <= min(root, wrong) else None)
        if wrong < root < position:  # the stream has diverged from this chain, and its base was discarded
            waste[ORPHAN] += count
            return
        if root > position:
            stale = min(max(min(root, wrong) - position, 0), count)
            waste[STALE] += stale
            count, scores = count - stale, scores[stale:]
        if wrong < root:
            waste[WRONG] += count
        elif count:
            session.scores += scores
            session.wrong = wrong
            handle.lag.answered(at)

    # ------------------------------------------------------------ verification requests

    def next_round(self, session: Session) -> bool:
        """Choose what to verify next, and return whether to send the request now."""
        now, window, handle, cost = self.world.now, session.window, session.seat, self.cost
        adaptive, arrivals = type(window) is Adaptive, []
        if handle is not None and handle.lag.since is not None and not (adaptive and cost.crowd > CROWDED):
            remaining = handle.lag.remaining(now)
            if remaining is not None:
                arrivals.append(Arrival(remaining, handle.lag.patience(now), handle.lag.tokens))
        if adaptive and not session.scores and not arrivals:
            choice = NO_DRAFTS  # there is nothing to choose from, and nothing to wait for
        else:
            if handle is not None:
                _calibrate(handle, session)
            tokens_left = session.end - session.position
            is_drafting = handle is not None and handle.lag.missed < GIVE_UP and handle.last_sent[0] > 0
            costs = session.costs[: min(self.most_nodes, tokens_left)]
            reach = costs if session.counts else list(acceptance_probabilities(costs))
            # The window policy chooses how many drafts to verify, or how long to wait for more.
            choice = window.choose(
                Outlook(
                    reach=reach,
                    seconds=() if session.counts else self.known_cost.curve(1 + len(reach)),
                    overhead=session.overhead,
                    price=cost.price,
                    crowd=cost.crowd,
                    arrivals=arrivals,
                    drafters=int(is_drafting),
                    room=tokens_left,
                    elapsed=now - session.verified_at,
                    rounds=session.rounds,
                    waited=session.waited,
                )
            )
        if choice.wait is not None:
            session.alarm = now + choice.wait
            self.world.at(session.alarm, self._on_wait_timeout, session, session.alarm)
            self._wait(session)
            return False
        session.alarm = None
        if session.waits:
            session.waits = False
            if handle is not None:
                handle.drafter.watched -= 1
        session.nodes = choice.count
        session.verified += choice.count
        return True

    def _wait(self, session: Session) -> None:
        """Wait for drafts until they arrive or the timer expires."""
        if session.waits or session.seat is None:
            return
        session.seat.drafter.watch()
        session.waits = True
        for turn, at, *_ in session.seat.coming:
            self.world.at_turn(at, turn, self.heard, session)

    @property
    def known_cost(self) -> CostModel:
        """The verifier's up-to-date cost model.

        All verdicts of one forward pass carry the same timing, so they are observed together, on demand.
        """
        self._update_cost_model()
        return self.cost

    def _update_cost_model(self) -> None:
        if self._unobserved:
            self.cost.observe(*self._forward, self._unobserved)
            self._unobserved = 0

    def _on_wait_timeout(self, session: Session, at: float) -> None:
        """Handle the timeout of a wait for drafts."""
        if session.alarm != at:
            return
        session.alarm = None
        if session.seat is not None and session.seat.lag.since is not None:
            session.seat.lag.gave_up()
        session.waited = True
        if self.next_round(session):
            self.verifier.request(session)

    # ------------------------------------------------------------ verdicts

    def computed(self, rows: int, seconds: float) -> None:
        """Record a forward pass's rows and duration, before its verdicts are applied."""
        if (rows, seconds) != self._forward:
            self._update_cost_model()
            self._forward = rows, seconds

    def verdict(self, session: Session, queue: float) -> bool:
        """Finish a round, and return whether to request the next one now.

        :param queue: seconds that the request waited for the forward pass.
        """
        self._receive_proposals(session)
        now, nodes, accepted, new_tokens = self.world.now, session.nodes, session.path, session.step
        before, (rows, seconds) = session.position, self._forward
        session.waited = False
        session.rounds += 1
        session.accepted += accepted
        self._unobserved += 1
        self.cost.shared(1 + nodes, rows, queue, seconds)
        if session.rounds > 1:
            extra = now - session.asked_at - seconds
            session.overhead += OVERHEAD_SMOOTHING * ((extra if extra > 0.0 else 0.0) - session.overhead)
        handle = session.seat
        if type(session.window) is not Adaptive:  # Adaptive does not learn from rounds
            pace, lag = now - session.verified_at, None if handle is None else handle.lag.last
            session.window.observe(Round(nodes, accepted, seconds, queue, pace, lag))
        session.verified_at = now
        num_received = len(session.scores)
        known = min(num_received, new_tokens, session.wrong - before)
        if handle is not None:
            if known == new_tokens:
                _calibrate(handle, session)
            _update_drafter_stats(handle, session.scores[: min(known + 1, new_tokens)], known, nodes, accepted)
        self._commit(session, accepted, new_tokens, known)
        if session.position == session.end:
            self._end(session, before, new_tokens)
            return False
        if handle is not None:
            # Detach a drafter whose average of accepted drafts per round (`help`) is too low.
            if handle.rounds >= self.config.hopeless_after and handle.help < self.config.hopeless:
                self.dismiss(session)
            else:
                self._advance(session, handle, handle.sent - num_received + known if known else 0, new_tokens - known)
        request_now = self.next_round(session)
        self._deliver(session, before, new_tokens)
        return request_now

    def _commit(self, session: Session, accepted: int, new_tokens: int, known: int) -> None:
        """Extend the prefix by ``new_tokens`` tokens, of which ``known`` had been received as drafts."""
        nodes = len(session.scores)
        session.position += new_tokens
        session.waste[LATE] += known - accepted
        if known == new_tokens:
            del session.scores[:new_tokens], session.costs[:new_tokens]
        elif nodes:
            session.waste[WRONG] += nodes - known
            session.scores, session.costs = [], []
        if not session.scores:
            session.wrong = NEVER

    def _advance(self, session: Session, handle: DrafterHandle, ref: int, tokens: int) -> None:
        """Send ADVANCE: the new prefix is the drafter's node number ``ref``, followed by ``tokens`` more tokens."""
        now, position, drafter, last = self.world.now, session.position, handle.drafter, handle.last_sent
        credit, window = limits = session.window.limits(self.config.credit, self.config.window)
        handle.lag.asked(None if session.scores or not credit else now, position)
        if not credit:
            handle.lag.rests()  # Without credit, the drafter is idle.
        if not credit and not last[0]:
            return
        handle.spoke, handle.last_sent = False, limits
        size = advance_bytes(
            position, ref, tokens, None if credit == last[0] else credit, None if window == last[1] else window
        )
        at = send(self.world, handle.to, size, now)
        drafter.at(at, drafter.advance, handle.draft, position, limits)

    def _deliver(self, session: Session, before: int, tokens: int) -> None:
        pending = session.question
        at = send(self.world, pending.back, block_bytes(before, tokens), self.world.now)
        self.clients.block(pending, tokens, at)

    def _end(self, session: Session, before: int, tokens: int) -> None:
        session.waste[UNVERIFIED] += len(session.scores)
        self.sessions -= 1
        self._deliver(session, before, tokens)
        if session.seat is not None:
            self.lags[session.seat.name] = session.seat.lag
        self.dismiss(session)
        self.clients.end(session)

    def dismiss(self, session: Session) -> None:
        """Detach the session's drafter."""
        handle, session.seat = session.seat, None
        if handle is not None:
            self.drafts[handle.name] -= 1
            at = send(self.world, handle.to, DETACH_BYTES, self.world.now)
            handle.drafter.at(at, handle.drafter.detach, handle.draft)


def _calibrate(handle: DrafterHandle, session: Session) -> None:
    """Convert the scores of new drafts to calibrated costs.

    Call this before the acceptance estimator is updated, unless the drafts will never be considered.
    """
    fresh = session.scores[len(session.costs) :]
    if fresh:
        cost = handle.acceptance.first.cost
        session.costs += fresh if session.counts else [cost(score) for score in fresh]


def _update_drafter_stats(
    handle: DrafterHandle, scores: list[int], num_correct: int, nodes: int, accepted: int
) -> None:
    """Record a verdict on a drafter's first ``nodes`` drafts, of which ``accepted`` were correct.

    :param scores: scores of the drafts that the new tokens decide, verified or not.
    :param num_correct: how many of them, from the first on, are correct.
    """
    if not handle.session.counts:
        for index, score in enumerate(scores):
            handle.acceptance.first.observe(score, index < num_correct)
    if nodes:
        handle.lag.brought(accepted)
    if nodes or handle.spoke:
        handle.rounds += 1
        handle.help += HELP_GAIN * (accepted - handle.help)
