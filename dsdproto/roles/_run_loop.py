"""The loop in which a verifier's worker drafts, verifies and samples without returning to its state machine."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

from dsdproto._scheduler.lookup import Lookup
from dsdproto._scheduler.runs import NO_DRAFTS, RunPlan, Source
from dsdproto.registry import MAX_VERDICT
from dsdproto.roles._run_events import ChainRequest, Cycle, CycleTokens, Run, RunDone, RunRequest
from dsdproto.roles.work import ScoreItem, VerifyWork, Walked


class Target(Protocol):
    """The model's side of a run."""

    def verify(self, items: Sequence[ScoreItem], goes_on: Callable[[], bool] | None = None) -> Sequence[Walked | str]:
        """Score the items in one pass, and walk each. A failed item yields its error message.

        If ``goes_on`` returns True when the pass has ended, the target starts the next one, without drafts, at once.
        A target that cannot do so never calls it.
        """

    def expect(self, chains: Sequence[tuple[ScoreItem, int]]) -> None:
        """Optionally prepare to verify so many drafts after each item's prefix. Never raises."""

    def head_chain(self, item: ScoreItem, depth: int) -> tuple[int, ...]:
        """Return up to ``depth`` tokens of the target's draft head after the item's prefix."""


@dataclass(slots=True)
class _Session:
    """One item's progress."""

    item: ScoreItem
    """its prefix includes the tokens so far"""
    request: RunRequest | None
    walks: list[Walked] = field(default_factory=list)
    tokens: list[CycleTokens] = field(default_factory=list)
    num_tokens: int = 0
    error: str = ""

    def can_draft(self, plan: RunPlan) -> bool:
        if self.request is None or not plan.depth or self.request.plan.source is not plan.source:
            return False
        return plan.source is not Source.MODEL or self.request.loan is not None

    def take(self, walk: Walked | str, drafts: tuple[int, ...] | None) -> bool:
        """Record a pass, and return whether the session can go on."""
        if isinstance(walk, str):
            self.error = walk
            return False
        if self.num_tokens + len(walk.tokens) + len(walk.forced) > MAX_VERDICT:
            walk = replace(walk, forced=walk.forced[: MAX_VERDICT - self.num_tokens - len(walk.tokens)])
        new = walk.tokens + walk.forced
        self.walks.append(walk)
        self.tokens.append(CycleTokens(None if drafts is None else len(drafts), walk.accepted, len(new)))
        self.num_tokens += len(new)
        self.item = self.item.after(new)
        return self.item.limit > 0 and new[-1] not in self.item.stop_tokens

    def result(self) -> Walked | str:
        """Return all passes as one walk along a chain. An error after the first pass is left to the next job."""
        if len(self.walks) < 2:
            return self.walks[0] if self.walks else self.error
        *earlier, last = self.walks
        chain = tuple([token for walk in earlier for token in walk.tokens + walk.forced])
        margin = min([walk.margin for walk in self.walks])
        logprobs = tuple([logprob for walk in self.walks for logprob in walk.logprobs])
        return Walked(len(chain) + last.accepted, chain + last.tokens, margin, last.forced, logprobs)


class _Block:
    """The passes whose tokens answer one job. The first of them may run before that job has arrived."""

    def __init__(self, sessions: list[_Session], plan: RunPlan, max_tokens: int, seconds: float) -> None:
        self.sessions = sessions
        self.active = sessions
        """those that have neither ended nor failed"""
        self.plan = plan
        self.max_tokens = max_tokens
        self.seconds = seconds
        self.cycles: list[Cycle] = []
        self.elapsed_s: list[float] = []
        """each cycle's time on the clock, which is less than it reports if its pass had been computed before"""
        self.first_tokens_at = 0.0
        self._bases = [(each.item.session, each.item.prefix) for each in sessions]

    @property
    def free_tokens(self) -> int:
        return self.max_tokens - max([each.num_tokens for each in self.sessions])

    def answers(self, items: Sequence[ScoreItem], run: Run) -> bool:
        return None not in run.requests and self._bases == [(item.session, item.prefix) for item in items]

    def has_room(self, now: float) -> bool:
        """Return whether another pass fits. Some tokens are left for the first pass of the next block."""
        if not self.active or self.free_tokens <= 2 * (self.plan.depth + 1):
            return False
        # The block leaves once the next one's first pass is under way, which is after its draft steps.
        return now + self.elapsed_s[-1] / 2 + self.cycles[-1].draft_s < self.first_tokens_at + self.seconds


class RunLoop:
    """Runs the jobs of one target, one call at a time.

    :param clock: returns the time in seconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lookups: dict[Hashable, Lookup] = {}
        self._next: _Block | None = None
        self._discarded_s: deque[float] = deque()
        """the times that the next cycles report at least. Only elapsed ones, or a stall would be passed on forever"""
        self._is_started = False
        """whether the target has started the next pass"""
        self._ended_at: float | None = None
        """the end of the last pass, unless the worker has been idle since"""

    @property
    def can_continue(self) -> bool:
        """Whether the same sessions are likely to make up the next job."""
        return self._next is not None

    def forget(self, session: Hashable) -> None:
        self._lookups.pop(session, None)
        self._discarded_s.clear()  # They may have been its passes.

    def discard(self) -> None:
        """Drop the block that was begun for the next job. That costs little, since its rows stay in the KV cache."""
        self._is_started = False
        if self._next is not None:
            self._discarded_s = deque(self._next.elapsed_s)
            self._next = None

    def run(self, target: Target, items: Sequence[ScoreItem], run: Run) -> tuple[tuple[Walked | str, ...], RunDone]:
        """Run passes until the time is up, all sessions have ended or failed, or the run is interrupted."""
        plan = next((each.plan for each in run.requests if each is not None and each.plan.depth), NO_DRAFTS)
        if (block := self._next) is not None and block.answers(items, run):
            self._next, block.plan, block.max_tokens = None, plan, run.max_tokens
            for session, request in zip(block.sessions, run.requests, strict=True):
                session.request = request
        else:
            self.discard()
            sessions = [_Session(item, request) for item, request in zip(items, run.requests, strict=True)]
            block = _Block(sessions, plan, run.max_tokens, run.seconds)
        while not block.cycles or (run.may_go_on and block.has_room(self._clock())):
            self._pass(target, block, lambda: run.may_go_on)
        if run.may_go_on and block.active and block.free_tokens > 0:
            following = [_Session(each.item, each.request) for each in block.active]
            self._next = _Block(following, plan, block.free_tokens, run.seconds)
        done = RunDone(tuple(block.cycles), tuple([tuple(each.tokens) for each in block.sessions]))
        return tuple([each.result() for each in block.sessions]), done

    def run_until_next_job(self, target: Target, next_work: Callable[[], object], one_pass: bool = False) -> None:
        """Begin the next block while the state machines take the last one. See `VerifyDone.afterwards`."""

        def may_go_on() -> bool:
            work = next_work()
            return work is None or (isinstance(work, VerifyWork) and work.run is not None and work.run.may_go_on)

        if (block := self._next) is None:
            return
        self._pass(target, block, may_go_on)
        while not one_pass and next_work() is None and block.has_room(self._clock()):
            self._pass(target, block, may_go_on)
        if self._is_started and next_work() is None:
            # The pass that has started may be over long before the next job asks for it.
            self._discarded_s, self._ended_at = deque(block.elapsed_s[-1:]), None

    def _pass(self, target: Target, block: _Block, may_go_on: Callable[[], bool]) -> None:
        def goes_on() -> bool:
            self._is_started = may_go_on()
            return self._is_started

        sessions, was_started, self._is_started = block.active, self._is_started, False
        started = drafted = self._ended_at if was_started and self._ended_at is not None else self._clock()
        chains = self._draft(target, sessions, NO_DRAFTS if was_started else block.plan, block.max_tokens)
        batch = [each.item.with_chain(chain) if chain else each.item for each, chain in zip(sessions, chains)]
        if not was_started:
            drafted = self._clock()
        will_draft = block.plan.depth and any(each.can_draft(block.plan) for each in sessions)
        walks = target.verify(batch, None if will_draft else goes_on)
        # The others go on without a session that has ended: each block costs a round for every session.
        results = zip(sessions, walks, chains, strict=True)
        block.active = [session for session, walk, chain in results if session.take(walk, chain)]
        used = block.plan if chains.count(None) < len(chains) else NO_DRAFTS
        rows = len(batch) + sum([len(item.tokens) for item in batch])
        ended = self._ended_at = self._clock()
        # The cached rows of a discarded pass make this one faster than its plan is.
        seconds = max(ended - started, self._discarded_s.popleft() if self._discarded_s else 0.0)
        if not block.cycles:
            block.first_tokens_at = ended
        block.cycles.append(Cycle(used, seconds, drafted - started, rows))
        block.elapsed_s.append(ended - started)

    def _draft(
        self, target: Target, sessions: list[_Session], plan: RunPlan, max_tokens: int
    ) -> list[tuple[int, ...] | None]:
        """Return each session's chain for the next pass, or None if it does not draft."""
        chains: list[tuple[int, ...] | None] = [None] * len(sessions)
        borrowers: dict[int, ChainRequest] = {}
        for index, session in enumerate(sessions if plan.depth else ()):
            item, request = session.item, session.request
            depth = min(plan.depth, item.limit - 1, max_tokens - session.num_tokens - 1)
            if not session.can_draft(plan) or depth < 1:
                continue
            if plan.source is Source.HEAD:
                chains[index] = target.head_chain(item, depth)
            elif plan.source is Source.LOOKUP:
                chains[index] = self._look_up(item)[:depth]
            elif request is not None and request.loan is not None:
                borrowers[index] = ChainRequest(request.loan, item.prefix, depth)
        if requests := [*borrowers.values()]:

            def prepare_pass() -> None:
                depths = [borrowers[index].depth if index in borrowers else 0 for index in range(len(sessions))]
                target.expect([(each.item, depth) for each, depth in zip(sessions, depths)])

            for index, chain in zip(borrowers, requests[0].loan.chains(requests, prepare_pass) or ()):
                chains[index] = chain
        return chains

    def _look_up(self, item: ScoreItem) -> tuple[int, ...]:
        if (lookup := self._lookups.get(item.session)) is None:
            lookup = self._lookups[item.session] = Lookup()
        lookup.extend(item.prefix[len(lookup.tokens) :])
        return tuple([token for token, _ in lookup.propose()])
