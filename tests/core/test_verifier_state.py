"""A verifier's cache accounting matches its model's state under any order of events."""

from __future__ import annotations

from hypothesis import example, given, settings
from hypothesis import strategies as st

from dsdproto.effects import Compute, Computed, LinkUp, Received, Send, SetTimer, TimerFired
from dsdproto.prefix import short_digest
from dsdproto.registry import Role
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.verifier._prefix_cache.entries import RETENTION_S
from dsdproto.roles.work import VerifyDone, VerifyWork, Walked
from dsdproto.session import chain_of
from dsdproto.wire.messages import Assign, Assigned, Release, Verify
from tests.support.simulated_cluster import contract, hello, offer


class VerifierHarness:
    """One verifier with a mock model that tracks the computed length of each session."""

    def __init__(self, positions: int) -> None:
        model = offer(Role.VERIFIER, "m")
        limits = {"max_sessions": 3, "max_waiting": 9, "positions": positions}
        # The model can reuse the prefixes of ended sessions, and share a prefix between sessions.
        config = VerifierConfig(model, max_nodes=0, keeps=True, shares=True, **limits)  # type: ignore[arg-type]
        self.verifier = Verifier(config)
        self.cached_lengths: dict[object, int] = {}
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
            self.cached_lengths.pop(key, None)
        for old, new in work.adopt:
            assert old in self.cached_lengths, "a released state was reused"
            self.cached_lengths[new] = self.cached_lengths.pop(old)
        for source, new, length in work.share:
            assert self.cached_lengths[source] >= length, "the shared prefix is longer than its source"
            self.cached_lengths[new] = length
        for key, length in work.lengths:
            self.cached_lengths[key] = min(self.cached_lengths[key], length)
        prefilled = None
        if work.prefill is not None:
            prefilled = min(
                self.cached_lengths.get(work.prefill.session, 0) + work.prefill.budget, len(work.prefill.prefix)
            )
            self.cached_lengths[work.prefill.session] = prefilled
        for item in work.score:
            self.cached_lengths[item.session] = len(item.prefix)
        assert sum(self.cached_lengths.values()) <= self.positions
        self.now += 0.1
        for key, session in self.verifier.queue.admission.inside.items():
            planned = {new for _, new in self.verifier.memory.adopt} | {new for _, new, _ in self.verifier.memory.share}
            assert key in planned or session.cached <= self.cached_lengths.get(key, 0), (
                "the model lacks cached positions"
            )
        self.handle(Computed(number, VerifyDone(tuple(Walked(0, (1,), 0) for _ in work.score), prefilled, 1, 0.1)))


steps = st.lists(st.tuples(st.sampled_from(["assign", "verify", "release", "compute"]), st.integers(0, 5)), max_size=60)
RELEASED_IN_PREFILL = [("assign", 2), ("compute", 0), ("compute", 0), ("release", 0)]
ADOPTS_A_LONGER_PREFIX = [("assign", 5), ("compute", 0), ("assign", 3), ("compute", 0), ("compute", 0), ("assign", 1)]
ADOPTS_A_LONGER_PREFIX += [("assign", 3), ("release", 4), ("compute", 0), ("release", 4)]


@given(steps, st.sampled_from([300, 700, 5000]))
@example([*RELEASED_IN_PREFILL, ("assign", 0), ("assign", 0)], 300)
@example([*RELEASED_IN_PREFILL, ("assign", 5), ("release", 0), ("assign", 3), ("assign", 3)], 300)
@example(ADOPTS_A_LONGER_PREFIX, 300)
@settings(max_examples=200, deadline=None)
def test_model_holds_no_untracked_state(steps: list[tuple[str, int]], positions: int) -> None:
    harness, live, channel = VerifierHarness(positions), {}, 0
    for action, number in steps:
        match action:
            case "assign":
                channel += 1
                prompt = (*range(80 + 40 * (number % 3)), number % 2)
                session_contract = contract(prompt, max_tokens=30)
                assign = Assign(session=bytes(16), contract=session_contract, committed=(), domain=b"d" * 32)
                harness.handle(Received(1, channel, assign))
                live[channel] = [chain_of(session_contract), 0]
            case "verify" if harness.ready:
                chosen = harness.ready[number % len(harness.ready)]
                session = harness.verifier.sessions.get((1, chosen))
                if session is not None and session.pending is None and not session.in_job and not session.ended:
                    base = short_digest(session.chain.digest)
                    verify = Verify(round=session.round + 1, position=session.chain.position, base=base, tokens=())
                    harness.handle(Received(1, chosen, verify))
            case "release" if live:
                chosen = sorted(live)[number % len(live)]
                del live[chosen]
                harness.handle(Received(1, chosen, Release()))
            case "compute":
                harness.compute()
    for chosen in live:
        harness.handle(Received(1, chosen, Release()))
    while harness.job is not None:
        harness.compute()
    # Adopted state stays under its old key until the next job.
    known = {left.key for left in harness.verifier.memory.cache.kept} | {
        old for old, _ in harness.verifier.memory.adopt
    }
    assert set(harness.cached_lengths) <= known
    harness.now += RETENTION_S + 1
    harness.handle(Received(1, channel + 1, Release()))
    while harness.job is not None:
        harness.compute()
    assert not harness.cached_lengths and not harness.verifier.sessions and not harness.verifier.memory.cache.kept
    assert not harness.verifier.memory.lengths
