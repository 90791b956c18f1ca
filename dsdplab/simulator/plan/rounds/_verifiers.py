"""Simulated verifiers, which batch sessions into forward passes and time them.

This mirrors :mod:`dsdproto.roles.verifier`, assuming that the leader is on the same node and all sessions fit in the
KV cache. If they do not fit, an exception makes the run fall back to message-level simulation.

No model runs. A session's drafts are accepted up to the position where they first differ from the target.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import cast

from dsdplab.simulator.plan.forwards import VerifyTimer
from dsdplab.simulator.plan.rounds._leaders import Leader
from dsdplab.simulator.plan.rounds.sessions import Session
from dsdplab.simulator.plan.rounds.traffic import Interferes, send
from dsdplab.simulator.plan.sizes import size_of
from dsdplab.simulator.plan.world import PlanWorld
from dsdproto.policy._batch_delay import BatchDelay
from dsdproto.policy._prefill_chunking import ChunkSizer
from dsdproto.policy.admission import Admission
from dsdproto.policy.batching import Batching, next_prefill
from dsdproto.roles.verifier._admission import MAX_PROGRESS_INTERVAL_S, MIN_PROGRESS_INTERVAL_S
from dsdproto.roles.verifier.session import RETURN_GAIN
from dsdproto.wire.messages import Wait


@dataclass(slots=True, eq=False)
class Verifier:
    """The verifier role of one node."""

    world: PlanWorld
    forwards: VerifyTimer
    """Computes the duration of each forward pass, and records statistics."""
    leader: Leader
    admission: Admission[Session]
    batching: Batching
    _chunk_sizer: ChunkSizer = field(default_factory=ChunkSizer)
    """Chooses the prefill chunk size."""
    requests: list[Session] = field(default_factory=list)
    """Sessions with a pending request, oldest first."""
    _prefilling: dict[Hashable, Session] = field(default_factory=dict)
    """Sessions whose prefill is not finished."""
    _last_prefill: Hashable | None = None
    _batch_delay: BatchDelay = field(default_factory=BatchDelay)
    """The batching delay. While it is open, the next pass waits for sessions that are expected to return soon."""
    _busy: bool = False
    _forward: float = 0.0
    """Duration of the last forward pass, in seconds."""
    _last_update: float = 0.0
    """Time of the last progress update to waiting sessions."""

    # ------------------------------------------------------------ messages from the leader

    def assign(self, session: Session) -> None:
        """Admit a new session."""
        if not self.admission.arrive(session):
            raise Interferes(
                f"{self.leader.name} is full with {len(self.admission.inside)} sessions "
                "and others wait for room, so the run needs the slower, message-level simulation"
            )
        if session.missing:  # Its prompt needs a prefill.
            self._prefilling[session.key] = session
        self._start()

    def request(self, session: Session) -> None:
        """Queue a session's next round."""
        now = self.world.now
        if session.answered is not None:  # Update the moving average of the time from a verdict to the next request.
            took = now - session.answered
            average = session.returns
            session.returns = took if average is None else average + RETURN_GAIN * (took - average)
            session.answered = None
        self._batch_delay.came(session.key)  # The next batch no longer waits for this session.
        session.asked_at = now
        self.requests.append(session)
        if len(self.admission.inside) > 1 and not self._batch_delay.open:  # Others may be sent at the same moment.
            self.world.at(now + self._batch_delay.begin(), self._begin)
        self._start()

    def release(self, session: Session) -> None:
        """Release a finished session."""
        self.admission.forecast.ended(session.grown)  # Record the response length.
        self.admission.leave(session)
        self._batch_delay.came(session.key)
        if not self._busy:
            self._start()

    # ------------------------------------------------------------ computing

    def _start(self) -> None:
        """Start the next forward pass if there is work, deciding each session's verdict up front."""
        if self._busy or self._batch_delay.open:
            return
        positions = self.admission.positions
        if positions is not None and sum([each.size for each in self.admission.inside.values()]) > positions:
            raise Interferes(
                f"the sessions of {self.leader.name} outgrow its memory (KV cache), "
                "so the run needs the slower, message-level simulation"
            )
        batch, prefill, chunk = self._next()
        if not batch and prefill is None:
            return
        rows = nodes = context = accepted = tokens = drafted = 0
        for session in batch:
            position, num_drafts = session.position, session.nodes
            session.path = num_accepted = min(num_drafts, session.wrong - position)
            session.step = new_tokens = num_accepted if num_accepted == session.end - position else num_accepted + 1
            rows += session.rows
            nodes += num_drafts
            context += position
            accepted += num_accepted
            tokens += new_tokens
            drafted += num_drafts > 0
        verified = self.forwards.meter.window.verified
        verified.accepted += accepted
        verified.tokens += tokens
        verified.with_drafts += drafted
        prefilled = until = 0
        if prefill is not None:
            self._last_prefill = prefill.key
            until = min(prefill.position - 1, prefill.cached + chunk)
            prefilled = until - prefill.cached
        scored, took = self.forwards.seconds(len(batch), rows, nodes, context, until, prefilled)
        self._busy = True
        self.world.at(self.world.now + took, self._done, batch, prefill, until, rows, scored, self.world.now)

    def _next(self) -> tuple[list[Session], Session | None, int]:
        """Return the sessions to score, the session to prefill, and the prefill chunk size."""
        if not self._prefilling:
            batch = cast(list[Session], self.batching.form(self.requests))
            self._take(batch)
            return batch, None, 0
        chunk = self._chunk_sizer.most(others=len(self.admission.inside) > 1)
        batch = cast(list[Session], self.batching.form([each for each in self.requests if each.missing < chunk]))
        self._take(batch)
        pending = [key for key, session in self._prefilling.items() if session not in batch]
        key = next_prefill(pending, self._last_prefill)
        return batch, None if key is None else self._prefilling[key], chunk

    def _take(self, batch: list[Session]) -> None:
        if len(batch) == len(self.requests):
            self.requests = []
        else:
            self.requests = [each for each in self.requests if each not in batch]

    def _done(
        self, batch: list[Session], prefill: Session | None, until: int, rows: int, scored: float, started: float
    ) -> None:
        """Finish a forward pass that prefilled up to `until` and spent `scored` seconds scoring; apply its verdicts."""
        now, leader = self.world.now, self.leader
        self._busy = False
        prefill_s = 0.0
        if prefill is not None:
            before, prefill.cached = prefill.cached, until
            prefill_s = now - started - scored
            self._chunk_sizer.observe(until - before, prefill_s)
            if not prefill.missing:
                self._prefilling.pop(prefill.key, None)
        if batch:
            self._forward = now - started
        expected_delays: dict[Hashable, float] = {}
        for session in batch:
            session.cached = session.position + session.path
            if self._prefilling:
                self._prefilling.pop(session.key, None)
            if session.position + session.step < session.end:
                session.answered = now
                if session.returns is not None:
                    expected_delays[session.key] = session.returns
        if len(self.admission.inside) > 1:
            wait = self._batch_delay.begin(expected_delays, len(self.requests), self._forward)
            self.world.at(now + wait, self._begin)
        self._start()
        if not batch:
            return
        due = self._due_for_update(now)
        leader.computed(rows, scored)
        continues = [leader.verdict(session, started - session.asked_at + prefill_s) for session in batch]
        for session in due:
            send(self.world, session.question.back, size_of(Wait(place=0, computed=session.cached)), now)
        for session, again in zip(batch, continues):
            if again:
                self.request(session)
            elif session.position == session.end:
                self.release(session)

    def _due_for_update(self, now: float) -> list[Session]:
        """Return the waiting sessions that are due for a progress update."""
        if now < self._last_update + MIN_PROGRESS_INTERVAL_S:
            return []
        self._last_update = now
        due = []
        for session in self.admission.inside.values():
            if session not in self.requests:
                continue
            at, cached = session.told
            if now >= at + (MAX_PROGRESS_INTERVAL_S if cached == session.cached else MIN_PROGRESS_INTERVAL_S):
                session.told = (now, session.cached)
                due.append(session)
        return due

    def _begin(self) -> None:
        """Stop waiting for more requests, and start the batch."""
        self._batch_delay.end()
        self._start()
