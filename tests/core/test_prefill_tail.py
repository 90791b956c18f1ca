"""The last prefill chunk includes all tokens that are certain to follow, for models that cache their results."""

from __future__ import annotations

from dsdproto.effects import Compute, Computed, SetTimer, TimerFired
from dsdproto.roles.verifier._prefill_tail import GRAMMAR_TIMER, GRAMMAR_WAIT_S
from dsdproto.roles.work import GrammarDone, PrefillItem, VerifyDone, VerifyWork
from dsdproto.wire.messages import Assigned
from tests.core.test_parameters import COMPILED_GRAMMAR, VerifierHarness

PROMPT = (5, 6, 7)
"""the prompt of the `VerifierHarness` harness's contract"""
FORCED_START = GrammarDone(COMPILED_GRAMMAR.matcher, begins=(1, 2, 3))  # a grammar that forces these first tokens


def started_prefill(harness: VerifierHarness) -> tuple[object, PrefillItem] | None:
    """Return the job that the last event started, and its prefill item."""
    jobs = [each for each in harness.effects if isinstance(each, Compute) and isinstance(each.work, VerifyWork)]
    return (jobs[0].job, jobs[0].work.prefill) if jobs else None


def test_prompt_tail_and_forced_tokens_share_a_pass() -> None:
    """With ``remembers``, the model can score prefilled positions without another forward pass."""
    harness = VerifierHarness(remembers=True)
    harness.assign()
    assert started_prefill(harness) is None
    harness.take(Computed(harness.job, FORCED_START))
    job, item = started_prefill(harness) or (None, None)
    assert harness.sent_types == [Assigned]
    assert item is not None and item.prefix == (*PROMPT, 1, 2, 3) and item.budget == 6
    harness.take(Computed(job, VerifyDone((), 6, 0, 0.0)))
    (session,) = harness.machine.sessions.values()
    assert (session.cached, session.missing) == (3, 0)  # counts only the tokens so far


def test_a_slow_grammar_does_not_keep_the_prompt_waiting() -> None:
    harness = VerifierHarness(remembers=True)
    harness.assign()
    (until,) = [each.at for each in harness.effects if isinstance(each, SetTimer) and each.key == GRAMMAR_TIMER]
    assert until == 1.0 + GRAMMAR_WAIT_S
    harness.effects = harness.machine.handle(TimerFired(GRAMMAR_TIMER), until)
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
