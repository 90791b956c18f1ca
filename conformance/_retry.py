"""Decides whether a failure may be due to timing, in which case it is retried before it is reported.

Only missed time limits are retried: the suite's, and on a busy machine the node's own. Everything else fails, however
busy the machine is: a race that shows once is a real bug. The referee's rules, and tokens, hold whatever timer expires.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from conformance.trial import Trial
from conformance.verdict import DOOR as ADAPTER_VIOLATION
from conformance.verdict import Failed, Finding, Wrong
from conformance.verdict import leaves as leaf_exceptions

RETRY_TIMEOUT_FACTOR = 3.0
"""Multiplier for every timeout during a retry."""
MAX_FAILED_RETRIES = 5
"""Consecutive failed retries after which the implementation counts as unresponsive rather than slow. Retrying each of
its remaining failures alone could take hours."""
EXACT_CLAUSES = (ADAPTER_VIOLATION, "S-10", "S-17", "K-4")
"""Clauses on tokens and digests, and the rules of the `--exec` adapter, which do not depend on a case's script."""


def _follows_node_timeout(trial: Trial, failed: Failed) -> bool:
    """Return whether an expired timer of the node explains this failure of a case's script.

    A node that times out a mock drops it or fails over, and the script's later expectations no longer apply.
    `Trial.delays` holds the timeouts that mocks received and the case did not ask for.
    """
    if failed.got_timeout:
        return True
    return bool(trial.delays) and not isinstance(failed, Wrong) and failed.finding.clause not in EXACT_CLAUSES


def timing_explanation(trial: Trial, error: BaseException | None, findings: Sequence[Finding], stall: float) -> str:
    """Return a phrase that says how timing may explain the findings of a case, or "" if it cannot.

    :param trial: the state of this run of the test case.
    :param findings: the violations that made it fail.
    :param error: the exception that the case raised, if any.
    :param stall: the suite's longest significant stall during the case, in seconds, or 0.
    """
    raised = leaf_exceptions(error) if error is not None else ()
    node_timeouts = [each.finding for each in raised if isinstance(each, Failed) and _follows_node_timeout(trial, each)]
    untimed = [finding for finding in findings if not finding.timed]
    if any(finding not in node_timeouts or finding in (*trial.history, *trial.findings) for finding in untimed):
        return ""
    if stall:
        return f"the suite itself stalled for {stall:.1f} s during the case"
    if not untimed:
        return "a time limit was missed"
    return "the machine was busy, and a timer of the node expired" if trial.is_busy else ""


@contextmanager
def without_gc_pauses(trial: Trial) -> Iterator[None]:
    """Postpone garbage collection during a retry, which runs alone and is the case's last attempt.

    Late in a run, one collection can stall the suite for longer than a node waits.
    """
    postpone = trial.again and gc.isenabled()
    if postpone:
        gc.disable()
    try:
        yield
    finally:
        if postpone:
            gc.enable()
