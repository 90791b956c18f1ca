"""A verifier prefills the prompt's last token together with the first tokens that a grammar forces.

This applies only to models that can later score prefilled positions without another forward pass.
"""

from __future__ import annotations

from dsdproto.effects import Compute, Computed, SetTimer, TimerFired
from dsdproto.roles.verifier._prefill_tail import GRAMMAR_TIMER, GRAMMAR_WAIT_S
from dsdproto.roles.work import GrammarDone, PrefillItem, VerifyDone, VerifyWork
from dsdproto.wire.messages import Assigned
from tests.core.verifier_harness import COMPILED_GRAMMAR, VerifierHarness

PROMPT = (5, 6, 7)
"""The prompt of the session that `VerifierHarness.assign` starts."""
FORCED_START = GrammarDone(COMPILED_GRAMMAR.matcher, begins=(1, 2, 3))  # a grammar that forces these first tokens


def started_prefill(harness: VerifierHarness) -> tuple[object, PrefillItem] | None:
    """Return the job that the last event started, and its prefill item."""
    jobs = [each for each in harness.effects if isinstance(each, Compute) and isinstance(each.work, VerifyWork)]
    return (jobs[0].job, jobs[0].work.prefill) if jobs else None


def test_prompt_tail_and_forced_tokens_share_a_pass() -> None:
    """If the model caches its prefill outputs, prefill waits for the grammar and then covers all six tokens."""
    harness = VerifierHarness(remembers=True)
    harness.assign()
    assert started_prefill(harness) is None  # The grammar is still compiling.
    harness.take(Computed(harness.job, FORCED_START))
    job, item = started_prefill(harness) or (None, None)
    assert harness.sent_types == [Assigned]
    assert item is not None and item.prefix == (*PROMPT, 1, 2, 3) and item.budget == 6
    harness.take(Computed(job, VerifyDone((), 6, 0, 0.0)))  # The job finishes with six positions prefilled.
    (session,) = harness.machine.sessions.values()
    assert (session.cached, session.missing) == (3, 0)  # The forced tokens are not part of the sequence yet.


def test_a_slow_grammar_does_not_keep_the_prompt_waiting() -> None:
    harness = VerifierHarness(remembers=True)
    harness.assign()
    (deadline,) = [each.at for each in harness.effects if isinstance(each, SetTimer) and each.key == GRAMMAR_TIMER]
    assert deadline == 1.0 + GRAMMAR_WAIT_S  # The harness delivers events at time 1.0.
    harness.effects = harness.machine.handle(TimerFired(GRAMMAR_TIMER), deadline)
    _, item = started_prefill(harness) or (None, None)
    assert item is not None and item.prefix == PROMPT


def test_forced_tokens_fit_the_request_limit() -> None:
    harness = VerifierHarness(remembers=True, max_nodes=2)
    harness.assign()
    harness.take(Computed(harness.job, FORCED_START))
    _, item = started_prefill(harness) or (None, None)
    assert item is not None and item.prefix == (*PROMPT, 1, 2)


def test_other_models_leave_the_last_position_to_the_first_request() -> None:
    harness = VerifierHarness()
    harness.assign()
    _, item = started_prefill(harness) or (None, None)
    assert item is not None and item.prefix == PROMPT[:-1]
