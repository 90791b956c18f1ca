"""A randomized scenario in which machines with GPUs form a pool, while one of them is faulty, slow, lost or drained.

The Reconcilers are real. The verifier's seats and passes are modelled here, and tested in ``test_pool_head.py``.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace

from dsdplab.simulator._placement._pool_member import LAYERS, MAX_LOAD_S, Fault, PoolMember
from dsdplab.simulator.cluster import MODEL, node_id
from dsdplab.simulator.violation import Violation
from dsdproto.roles._pool_stages import PoolFault
from reference_nodes.cluster.placement import GRACE, plan
from reference_nodes.cluster.placement.machines import LinkSpeed, PooledSpan, pool_chain
from reference_nodes.cluster.view import ALL
from reference_nodes.control import status
from reference_nodes.control.pool_failures import BACKOFF_S
from reference_nodes.control.pool_forming import TRIAL_TIMEOUT_S

ETHERNET, SLOW_LINK = LinkSpeed(0.0002, 1e9 / 8), LinkSpeed(0.02, 5e6 / 8)
RESPONSE_S, RESTART_S = 3, 10
MAX_PAUSE_S = GRACE + 3 * MAX_LOAD_S
"""Seconds for which a request may wait while a pool is tried and given up."""
MAX_RELOAD_DELAY_S = 6
SETTLE_S = 120
FAULT_S = 1200
MAX_TRIES = 5
"""Tries of a faulty pool within :data:`FAULT_S`."""
VERIFIER_FAULTS = [each for each in Fault if each not in (Fault.SHORT_CONTEXT, Fault.MISMATCH, Fault.REFUSES)]
FOUND_BEFORE_UNLOADING = (Fault.FULL_DISK, Fault.UNSUPPORTED, Fault.NO_MEMORY)
_NOTICED_BY_STAGE = (*FOUND_BEFORE_UNLOADING, Fault.LOAD_ERROR, Fault.SHORT_CONTEXT)


class PoolScenario:
    """One seeded run. ``note`` logs an event: its time in seconds, its kind and a description."""

    def __init__(self, seed: int, note: Callable[[float, str, str], None]) -> None:
        self._rng = random.Random(f"dsdp pools {seed}")
        self._log = note
        self._now = 0.0
        self.members: list[PoolMember] = []
        self._restarts: dict[PoolMember, float] = {}
        self._waiting_since: float | None = None
        """when the oldest unanswered request arrived"""
        self._responses: list[tuple[PoolMember, float]] = []
        """each running response's verifier, and the time at which it ends"""
        self._longest_pause_s = 0.0
        self._in_use: list[PoolMember] = []
        """the stages that have a seat"""

    def run(self) -> None:
        """Let a pool form, with one kind of trouble. Raises Violation."""
        if self._rng.random() < 0.6:
            self._rng.choice((self.run_slow_link, self.run_loss, self.run_drain))()
        else:
            fault = self._rng.choice(list(Fault))
            self.run_faulty_member(fault, is_own=fault in VERIFIER_FAULTS and self._rng.random() < 0.3)

    # ------------------------------------------------------------ scripts

    def run_faulty_member(self, fault: Fault, *, is_own: bool) -> None:
        """A second machine joins. It has the fault, or with ``is_own``, the one that serves the model has it."""
        first = self._start_first()
        faulty = first if is_own else self.join()
        faulty.fault = fault
        if is_own:
            self.join()
        self._note("pool faults", f"{faulty.name} {fault.value}")
        self.wait(FAULT_S, request_every_s=37)
        is_harmless = fault in (FOUND_BEFORE_UNLOADING if is_own else _NOTICED_BY_STAGE)
        limit_s = MAX_PAUSE_S + TRIAL_TIMEOUT_S * (fault is Fault.HANGS) + RESTART_S * (fault is Fault.ABORTS)
        self._check_pause(0 if is_harmless else limit_s)
        if is_harmless and (first.loads or first.span != ALL):
            raise Violation("takes-away", f"{first.name} unloaded the model for a pool that could not form")
        if tries := next((len(each.loads) for each in self.members if len(each.loads) > 2 * MAX_TRIES), 0):
            raise Violation("spins", f"a machine loaded layers {tries} times in {FAULT_S} s")
        if fault in (Fault.NO_MEMORY, Fault.UNSUPPORTED):
            return  # These change what the machine offers, and no repair follows.
        self._wait_until(lambda: first.running and first.span == ALL, 2 * limit_s, "the model did not return")
        self._wait_until(lambda: self._blames(first, faulty), SETTLE_S, f"status does not blame {faulty.name}")
        faulty.fault = None
        self._note("pool repairs", f"{faulty.name} is repaired")
        self._wait_until(self._is_pooled, BACKOFF_S[1], "no pool formed after the repair")
        self._check_stable()

    def run_slow_link(self) -> None:
        """A link is too slow for a pool, then a fast one appears, and then that becomes slow."""
        first, second = self._start_first(), self.join(link=SLOW_LINK)
        self.wait(SETTLE_S, request_every_s=37)
        if first.loads or isinstance(second.span, PooledSpan):
            raise Violation("links", "a pool formed over a link that makes it slower than one machine")
        if self._rng.random() < 0.5:
            second = self.join()
        second.link = ETHERNET
        self._wait_until(self._is_pooled, 4 * SETTLE_S, "no pool formed over a fast link")
        self._check_stable()
        if self._in_use != [second]:
            raise Violation("links", "the pool uses a machine with a slow link")
        second.link = SLOW_LINK
        self._note("link changes", f"the link of {second.name} becomes slow")
        self._wait_until(lambda: first.span == ALL, 4 * SETTLE_S, "the pool stayed although its link became slow")
        self._check_stable()

    def run_loss(self) -> None:
        """A member of a pool is lost during a response."""
        self._form_pool()
        victim = self._rng.choice([self.members[0], *self._in_use])
        self.wait(1, request_every_s=1)
        has_spare = victim in self._in_use and sum(each.span == victim.span for each in self.members) > 1
        has_copy = any(each.span == ALL for each in self.members)
        self._note("pool losses", f"{victim.name} is lost")
        victim.running, lost_at = False, self._now
        self.wait(MAX_RELOAD_DELAY_S, request_every_s=1)
        has_begun = any(time >= lost_at for each in self.members for time in each.loads)
        if not (has_spare or has_copy or has_begun):
            raise Violation("answers", f"no machine began to load within {MAX_RELOAD_DELAY_S} s of a loss")
        self.wait(SETTLE_S, request_every_s=37)
        self._check_pause(MAX_PAUSE_S)

    def run_drain(self) -> None:
        """A member of a pool drains under steady load."""
        self._form_pool()
        leaving = self._rng.choice([self.members[0], *self._in_use, *self._in_use])
        self._note("pool drains", f"{leaving.name} drains under load")
        leaving.leaving = True
        for _ in range(SETTLE_S):
            self.wait(1, request_every_s=1)  # Responses overlap, so the cluster is never idle by itself.
            if leaving not in self._in_use and not leaving.sessions:
                leaving.running = False
                break
        else:
            raise Violation("drain", f"{leaving.name} was still needed after {SETTLE_S} s")
        self.wait(SETTLE_S, request_every_s=37)
        self._check_pause(MAX_PAUSE_S)

    def _start_first(self, total_layers: int = LAYERS) -> PoolMember:
        first = self.join(total_layers=total_layers)
        self.wait(5)
        return first

    def _form_pool(self) -> None:
        """Form a pool that can lose any member. If the model fits on no machine, there are three."""
        total_layers = self._rng.choice((LAYERS, LAYERS, 8))
        self._start_first(total_layers)
        for _ in range(self._rng.choice((1, 2, 3) if total_layers == LAYERS else (2, 3))):
            self.join(total_layers=total_layers)
            self.wait(self._rng.choice((1, 10, 60)))
        self._wait_until(self._is_pooled, SETTLE_S, "no pool formed")
        self._check_stable()
        self._longest_pause_s = 0.0

    def join(self, link: LinkSpeed = ETHERNET, total_layers: int = LAYERS) -> PoolMember:
        """Start a further machine, which has the memory for ``total_layers``."""
        name, gpu_layers = "abcd"[len(self.members)], self._rng.choice((6, 7))
        member = PoolMember(name, self._rng, gpu_layers, total_layers, link, first=not self.members)
        self._note("pool joins", f"{name} joins, with a GPU for {gpu_layers} of {LAYERS} layers")
        self.members.append(member)
        member.start(self._now)
        return member

    # ------------------------------------------------------------ checks

    def _is_pooled(self) -> bool:
        return any(each.running and each.head and each.head.complete for each in self.members)

    def _blames(self, observer: PoolMember, faulty: PoolMember) -> bool:
        pool = status.pool_status(observer.state, str) if observer.running else None
        return pool is not None and [each["node"] for each in pool["failures"]] == [faulty.id]

    def _check_pause(self, limit_s: float) -> None:
        if self._longest_pause_s > limit_s:
            raise Violation("answers", f"a request waited {self._longest_pause_s:g} s, and the limit is {limit_s:g} s")

    def _check_stable(self) -> None:
        """Check that all machines settle on one plan, and that noisy measurements then change nothing."""
        self.wait(SETTLE_S)
        loads = [len(each.loads) for each in self.members]
        self.wait(FAULT_S // 2)
        if loads != [len(each.loads) for each in self.members]:
            raise Violation("flap", "layers moved although nothing had happened")
        plans = [plan(*each.state.machines(each.state.default)) for each in self.members if each.running]
        if any(each != plans[0] for each in plans):
            raise Violation("flap", f"the machines have different plans: {plans}")
        for each in self.members:
            pool = status.pool_status(each.state, str)
            if each.running and bool(pool and pool["ready"]) != self._is_pooled():
                raise Violation("status", f"{each.name} says: {pool and pool['text']}")

    # ------------------------------------------------------------ time

    def _wait_until(self, condition: Callable[[], bool], timeout_s: float, failure: str) -> None:
        for _ in range(0, int(timeout_s), 2):
            if condition():
                return
            self.wait(2, request_every_s=97)
        raise Violation("answers", f"{failure} within {timeout_s:g} s")

    def wait(self, seconds: int, request_every_s: int = 0) -> None:
        """Let time pass. ``request_every_s`` is 0 for no requests."""
        for _ in range(seconds):
            self._now += 1.0
            for member in [each for each, at in self._restarts.items() if at <= self._now]:
                del self._restarts[member]
                member.start(self._now)
            if request_every_s and self._now % request_every_s == 0 and self._waiting_since is None:
                self._waiting_since = self._now
            self._run_verifiers()
            self._serve()
            running = [each for each in self.members if each.running]
            asker = next((each for each in running if not each.leaving), None)
            for member in self._rng.choice((running, running[::-1])):
                wanted = (MODEL,) if member is asker and self._waiting_since is not None else ()
                member.step([each for each in running if each is not member], wanted, self._now)

    def _can_answer(self, member: PoolMember) -> bool:
        return member.running and member.is_offered and (member.head is None or bool(member.head.complete))

    def _serve(self) -> None:
        """End responses, and start the waiting ones. An interrupted response waits again."""
        if any(not self._can_answer(member) for member, _ in self._responses):
            self._waiting_since = self._waiting_since or self._now
        self._responses = [(each, end) for each, end in self._responses if end > self._now and self._can_answer(each)]
        if self._waiting_since is not None:
            self._longest_pause_s = max(self._longest_pause_s, self._now - self._waiting_since)
            able = [x for x in self.members if self._can_answer(x) and not (x.leaving or x.state.held_back_model())]
            if able:
                self._responses.append((able[0], self._now + RESPONSE_S))
                self._waiting_since = None
        for member in self.members:
            member.sessions = sum(each is member for each, _ in self._responses)

    def _run_verifiers(self) -> None:
        """Model what each `PoolHead` finds out about its stages."""
        self._in_use = []
        for verifier in self.members:
            if not verifier.running or verifier.head is None or verifier.span is None:
                continue
            usable = [x for x in self.members if x.running and x.head is None and x.fault is not Fault.MISMATCH]
            usable.sort(key=lambda each: (each.leaving, each.fault is not None))
            spans = {each: each.span for each in usable if isinstance(each.span, PooledSpan)}
            stages = pool_chain({x: span for x, span in spans.items() if x not in self._in_use}, verifier.span[0])
            works = bool(stages) and self._try_pass(verifier, stages)
            self._in_use += stages if works else []
            verifier.is_offered |= works
            others = tuple(layer for span in sorted(set(spans.values())) for layer in span)
            verifier.head = replace(verifier.head, complete=int(works), others=others)
            if not stages:
                verifier.pool_fault = verifier.awaited_stage = None

    def _try_pass(self, verifier: PoolMember, stages: list[PoolMember]) -> bool:
        has_failed = verifier.pool_fault is not None
        verifier.pool_fault = verifier.awaited_stage = None
        for member in (*stages, verifier):
            node = None if member is verifier else node_id(member.name)
            fault = member.fault
            fails_request = fault is Fault.FAILS_REQUESTS and (verifier.sessions or has_failed)
            if fault and (fails_request or fault in (Fault.REFUSES, Fault.FAILS_PASSES)):
                verifier.pool_fault = PoolFault(node, fault.value)
            elif fault is Fault.HANGS:
                verifier.awaited_stage = node
            elif fault is Fault.ABORTS:
                member.running, self._restarts[member] = False, self._now + RESTART_S
            else:
                continue
            return False
        return True

    def _note(self, kind: str, text: str) -> None:
        self._log(self._now, kind, text)
