"""Finishes a live case: waits for the messages that the node still has to send, and records protocol violations.

Both come from the referee, a passive checker of all traffic.
"""

from __future__ import annotations

import trio

from conformance.trial import Trial
from conformance.verdict import Failed, Finding

WAIT_POLL_S, WATCH_POLL_S = 0.02, 0.1
MAX_FINDINGS = 5
"""Maximum number of findings reported per case. Later ones usually follow from the first."""


async def wait_for_obligations(trial: Trial) -> None:
    """Wait until all obligations that are pending now are met. One that exceeds its time limit is a breach."""
    referee, start = trial.referee, trial.elapsed
    initial = {(obligation.clause, obligation.party, obligation.about) for obligation in referee.owed()}
    while initial:
        now = trial.elapsed
        pending = [
            obligation
            for obligation in referee.owed()
            if (obligation.clause, obligation.party, obligation.about) in initial
        ]
        late = [obligation for obligation in pending if now > start + trial.seconds(obligation.limit)]
        referee.breaches += [obligation.breach(now) for obligation in late]
        if late or not pending:
            return
        await trio.sleep(WAIT_POLL_S)


async def watch_obligations(trial: Trial) -> None:
    """Raise Failed as soon as an obligation exceeds its time limit. Only for cases in which all peers conform."""
    since: dict[tuple[object, ...], float] = {}
    while True:
        now = trio.current_time()
        obligations = {
            (obligation.clause, obligation.party, obligation.about): obligation
            for obligation in trial.referee.owed(going_on=True)
        }
        since = {key: since.get(key, now) for key in obligations}
        for key, obligation in obligations.items():
            if now > since[key] + trial.seconds(obligation.limit):
                breach = obligation.breach(trial.elapsed)
                raise Failed(breach.clause, breach.said, timed=True)
        await trio.sleep(WATCH_POLL_S)


def record_findings(trial: Trial) -> None:
    """Record the referee's findings against the nodes under test in the trial."""
    breaches = list(dict.fromkeys(trial.referee.breaches))
    trial.history += [
        Finding(each.clause, each.said, each.wanted, each.got, each.timed) for each in breaches[:MAX_FINDINGS]
    ]
