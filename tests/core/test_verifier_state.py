"""A verifier's cache accounting matches its model's state under any order of events."""

from __future__ import annotations

from hypothesis import example, given, settings
from hypothesis import strategies as st

from dsdproto.effects import Compute, Computed, LinkUp, Received, Send, SetTimer, TimerFired
from dsdproto.prefix import short_digest
from dsdproto.registry import Role
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.verifier.cache import RETENTION_S
from dsdproto.roles.work import VerifyDone, VerifyWork, Walked
from dsdproto.session import chain_of
from dsdproto.wire.messages import Assign, Assigned, Release, Verify
from tests.support.simulated_cluster import contract, hello, offer


class Bench:
    """One verifier with a mock model that tracks the computed length of each session."""

    def __init__(self, positions: int) -> None:
        model = offer(Role.VERIFIER, "m")
        limits = {"max_sessions": 3, "max_waiting": 9, "positions": positions}
        config = VerifierConfig(model, max_nodes=0, keeps=True, shares=True, **limits)  # type: ignore[arg-type]
        self.verifier = Verifier(config)
        self.held: dict[object, int] = {}
        self.job: tuple[int, VerifyWork] | None = None
        self.ready: list[int] = []
        self.now, self.positions = 0.0, positions
        self.handle(LinkUp(1, hello("leader", [Role.LEADER], []), frozenset({11}), False))

    def handle(self, event: object) -> None:
        due = []
        for effect in self.verifier.handle(event, self.now):  # type: ignore[arg-type]
            match effect:
                case SetTimer(key, at) if at <= self.now:
                    due.append(key)
                case Compute(job, work):
                    self.job = job, work
                case Send(_, channel, Assigned()):
                    self.ready.append(channel)
        for key in due:
            self.handle(TimerFired(key))

    def compute(self) -> None:
        """Complete the running job."""
        if self.job is None:
            return
        (number, work), self.job = self.job, None
        for key in work.release:
            self.held.pop(key, None)
        for old, new in work.adopt:
            assert old in self.held, "a released state was reused"
            self.held[new] = self.held.pop(old)
        for source, new, length in work.share:
            assert self.held[source] >= length, "the shared prefix is longer than its source"
            self.held[new] = length
        prefilled = None
        if work.prefill is not None:
            prefilled = min(self.held.get(work.prefill.session, 0) + work.prefill.budget, len(work.prefill.prefix))
            self.held[work.prefill.session] = prefilled
        for item in work.score:
            self.held[item.session] = len(item.prefix)
        assert sum(self.held.values()) <= self.positions
        self.now += 0.1
        for key, session in self.verifier.queue.admission.inside.items():
            planned = {new for _, new in self.verifier.memory.adopt} | {new for _, new, _ in self.verifier.memory.share}
            assert key in planned or session.cached <= self.held.get(key, 0), "the model lacks cached positions"
        self.handle(Computed(number, VerifyDone(tuple(Walked(0, (1,), 0) for _ in work.score), prefilled, 1, 0.1)))


steps = st.lists(st.tuples(st.sampled_from(["assign", "verify", "release", "compute"]), st.integers(0, 5)), max_size=60)
RELEASED_IN_PREFILL = [("assign", 2), ("compute", 0), ("compute", 0), ("release", 0)]


@given(steps, st.sampled_from([300, 700, 5000]))
@example([*RELEASED_IN_PREFILL, ("assign", 0), ("assign", 0)], 300)
@example([*RELEASED_IN_PREFILL, ("assign", 5), ("release", 0), ("assign", 3), ("assign", 3)], 300)
@settings(max_examples=200, deadline=None)
def test_model_holds_no_untracked_state(steps: list[tuple[str, int]], positions: int) -> None:
    bench, live, channel = Bench(positions), {}, 0
    for what, number in steps:
        match what:
            case "assign":
                channel += 1
                prompt = (*range(80 + 40 * (number % 3)), number % 2)
                terms = contract(prompt, max_tokens=30)
                assign = Assign(session=bytes(16), contract=terms, committed=(), domain=b"d" * 32)
                bench.handle(Received(1, channel, assign))
                live[channel] = [chain_of(terms), 0]
            case "verify" if bench.ready:
                chosen = bench.ready[number % len(bench.ready)]
                session = bench.verifier.sessions.get((1, chosen))
                if session is not None and session.pending is None and not session.in_job and not session.ended:
                    base = short_digest(session.chain.digest)
                    verify = Verify(round=session.round + 1, position=session.chain.position, base=base, tokens=())
                    bench.handle(Received(1, chosen, verify))
            case "release" if live:
                chosen = sorted(live)[number % len(live)]
                del live[chosen]
                bench.handle(Received(1, chosen, Release()))
            case "compute":
                bench.compute()
    for chosen in live:
        bench.handle(Received(1, chosen, Release()))
    while bench.job is not None:
        bench.compute()
    # Adopted state stays under its old key until the next job.
    known = {left.key for left in bench.verifier.memory.cache.kept} | {old for old, _ in bench.verifier.memory.adopt}
    assert set(bench.held) <= known
    bench.now += RETENTION_S + 1
    bench.handle(Received(1, channel + 1, Release()))
    while bench.job is not None:
        bench.compute()
    assert not bench.held and not bench.verifier.sessions and not bench.verifier.memory.cache.kept
    assert not bench.verifier.memory.allocated
