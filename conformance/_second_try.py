"""Whether a failure rests on time, so that it has to be seen once more before it is reported.

A failure rests on time if each of its findings says so (``timed``), or if time can explain it: the suite stood still,
or a timer of the testee ran out while the machine was busy. Wrong content is never explained so: a race that shows once
is a real fault.
"""

from __future__ import annotations

from collections.abc import Sequence

from conformance.stalls import NOTABLE
from conformance.trial import Trial
from conformance.verdict import DOOR, Finding, Wrong, leaves

PATIENCE = 3.0
"""Factor on every time limit of a second try."""
ENOUGH = 5
"""Second tries in a row that fail again. Behind them the testee is taken to be silent and not slow: waiting for each of
its other failures once more, alone, could take hours."""
BUSY = 2.0
"""The slowness from which on a machine is busy."""
EXACT = (DOOR, "S-10", "S-17", "K-4")
"""Clauses about tokens and digests, and the rules of the door: being kept waiting is no reason to break them."""


def excuse(trial: Trial, error: BaseException | None, findings: Sequence[Finding], stall: float) -> str:
    """What of time may explain these findings of a trial, as a part of a sentence; empty: nothing can.

    :param error: what the case raised.
    :param stall: seconds, the longest notable one of the suite during the trial; 0: none.
    """
    raised = leaves(error) if error is not None else ()
    content = [*trial.history, *(inner.finding for inner in raised if isinstance(inner, Wrong))]
    untimed = [finding for finding in findings if not finding.timed]
    if any(finding in content or finding.clause in EXACT for finding in untimed):
        return ""
    if stall:
        return f"the suite itself stood still for {stall:.1f} s meanwhile"
    if not untimed:
        return "a bound of time was missed"
    if trial.delays and (trial.stood_still >= NOTABLE or trial.slowness >= BUSY):
        return f"the machine was busy, and {trial.delays[0]}"
    return ""
