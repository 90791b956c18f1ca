"""The last prefill chunk includes all tokens that are certain to follow, for models that cache their results."""

from __future__ import annotations

from dsdproto.effects import Compute, Computed, SetTimer, TimerFired
from dsdproto.roles.verifier._prefill_tail import OPENS, OPENS_WITHIN
from dsdproto.roles.work import GrammarDone, PrefillItem, VerifyDone, VerifyWork
from dsdproto.wire.messages import Assigned
from tests.core.test_parameters import OPENED, VerifierHarness

PROMPT = (5, 6, 7)
"""the prompt of the `VerifierHarness` harness's contract"""
BEGINS = GrammarDone(OPENED.matcher, begins=(1, 2, 3))


def reads(asked: VerifierHarness) -> tuple[object, PrefillItem] | None:
    """Return the job that the last event started, and its prefill item."""
    jobs = [each for each in asked.effects if isinstance(each, Compute) and isinstance(each.work, VerifyWork)]
    return (jobs[0].job, jobs[0].work.prefill) if jobs else None


def test_prompt_tail_and_forced_tokens_share_a_pass() -> None:
    asked = VerifierHarness(remembers=True)
    asked.assign()
    assert reads(asked) is None
    asked.take(Computed(asked.job, BEGINS))
    job, item = reads(asked) or (None, None)
    assert asked.said == [Assigned]
    assert item is not None and item.prefix == (*PROMPT, 1, 2, 3) and item.budget == 6
    asked.take(Computed(job, VerifyDone((), 6, 0, 0.0)))
    (session,) = asked.machine.sessions.values()
    assert (session.cached, session.missing) == (3, 0)  # counts only the tokens so far


def test_a_slow_grammar_does_not_keep_the_prompt_waiting() -> None:
    asked = VerifierHarness(remembers=True)
    asked.assign()
    (until,) = [each.at for each in asked.effects if isinstance(each, SetTimer) and each.key == OPENS]
    assert until == 1.0 + OPENS_WITHIN
    asked.effects = asked.machine.handle(TimerFired(OPENS), until)
    _, item = reads(asked) or (None, None)
    assert item is not None and item.prefix == PROMPT


def test_forced_tokens_fit_the_request_limit() -> None:
    asked = VerifierHarness(remembers=True, max_nodes=2)
    asked.assign()
    asked.take(Computed(asked.job, BEGINS))
    _, item = reads(asked) or (None, None)
    assert item is not None and item.prefix == (*PROMPT, 1, 2)


def test_other_models_leave_the_last_position_to_the_first_request() -> None:
    asked = VerifierHarness()
    asked.assign()
    _, item = reads(asked) or (None, None)
    assert item is not None and item.prefix == PROMPT[:-1]
