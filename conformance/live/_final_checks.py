"""Finish a live case: wait for pending obligations, and record the findings of the referee, a passive checker
of all traffic, in the `Trial`, which holds the state of the running case."""

from __future__ import annotations

import trio

from conformance.trial import Trial
from conformance.verdict import Failed, Finding

OFTEN, NOW_AND_THEN = 0.02, 0.1
MAX_FINDINGS = 5
"""Maximum number of findings reported per case. Later ones usually follow from the first."""


async def settled(trial: Trial) -> None:
    """Wait until all obligations that are pending now are met. One that exceeds its time limit is a breach."""
    referee, start = trial.referee, trial.elapsed
    first = {(debt.clause, debt.party, debt.about) for debt in referee.owed()}
    while first:
        now = trial.elapsed
        due = [debt for debt in referee.owed() if (debt.clause, debt.party, debt.about) in first]
        late = [debt for debt in due if now > start + trial.seconds(debt.limit)]
        referee.breaches += [debt.breach(now) for debt in late]
        if late or not due:
            return
        await trio.sleep(OFTEN)


async def watched(trial: Trial) -> None:
    """Raise Failed as soon as an obligation exceeds its time limit. Only for cases in which all peers conform."""
    since: dict[tuple[object, ...], float] = {}
    while True:
        now = trio.current_time()
        debts = {(debt.clause, debt.party, debt.about): debt for debt in trial.referee.owed(going_on=True)}
        since = {key: since.get(key, now) for key in debts}
        for key, debt in debts.items():
            if now > since[key] + trial.seconds(debt.limit):
                breach = debt.breach(trial.elapsed)
                raise Failed(breach.clause, breach.said, timed=True)
        await trio.sleep(NOW_AND_THEN)


def tell(trial: Trial) -> None:
    """Record the referee's findings against the nodes under test in the trial."""
    breaches = list(dict.fromkeys(trial.referee.breaches))
    trial.history += [
        Finding(each.clause, each.said, each.wanted, each.got, each.timed) for each in breaches[:MAX_FINDINGS]
    ]
