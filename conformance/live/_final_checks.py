"""Finishes a live case: waits for the messages that the node still has to send, and records protocol violations.

A passive traffic checker (``trial.referee``) tracks both. For example, a PING obliges the node to send a PONG.
"""

from __future__ import annotations

import trio

from conformance.trial import Trial
from conformance.verdict import Failed, Finding

WAIT_POLL_S, WATCH_POLL_S = 0.02, 0.1
MAX_FINDINGS = 5
"""Maximum number of findings reported per case. Later ones usually follow from the first."""


async def wait_for_obligations(trial: Trial) -> None:
    """Wait for everything that the node is required to do as of now. Record a violation for what times out."""
    referee, start = trial.referee, trial.elapsed
    initial = {(obligation.clause, obligation.party, obligation.about) for obligation in referee.owed()}
    while initial:
        now = trial.elapsed
        pending = [
            obligation
            for obligation in referee.owed()
            if (obligation.clause, obligation.party, obligation.about) in initial
        ]
        overdue = [obligation for obligation in pending if now > start + trial.seconds(obligation.limit)]
        referee.breaches += [obligation.breach(now) for obligation in overdue]
        if overdue or not pending:
            return
        await trio.sleep(WAIT_POLL_S)


async def watch_obligations(trial: Trial) -> None:
    """Raise Failed as soon as an obligation exceeds its time limit. Only for cases in which all peers conform."""
    first_seen: dict[tuple[object, ...], float] = {}
    while True:
        now = trio.current_time()
        # Include heartbeats, which are due for as long as a link is up.
        obligations = {
            (obligation.clause, obligation.party, obligation.about): obligation
            for obligation in trial.referee.owed(going_on=True)
        }
        first_seen = {key: first_seen.get(key, now) for key in obligations}
        for key, obligation in obligations.items():
            if now > first_seen[key] + trial.seconds(obligation.limit):
                violation = obligation.breach(trial.elapsed)
                raise Failed(violation.clause, violation.said, timed=True)
        await trio.sleep(WATCH_POLL_S)


def record_findings(trial: Trial) -> None:
    """Add the first distinct violations to the case's results, as (clause, message, expected, actual, timing flag)."""
    violations = list(dict.fromkeys(trial.referee.breaches))
    for each in violations[:MAX_FINDINGS]:
        finding = Finding(each.clause, each.said, each.wanted, each.got, each.timed)
        trial.history.append(finding)
        if each.frame:
            trial.offending_frames[finding] = each.frame
