"""Adds extra randomized scenarios (`lives/*`) to a run, and shrinks failing ones to a minimal list of actions."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

from conformance.case import Case
from conformance.live._random_scenario import with_number
from conformance.runner import Result
from conformance.verdict import Verdict

FAMILY = "lives"  # Case id prefix of the randomized scenarios.
SHRINK_BUDGET_S = 90.0
"""Total time budget in seconds for shrinking the failing scenarios of a run."""
RunCase = Callable[[Case], Result]


def extra_cases(cases: Sequence[Case], count: int) -> list[Case]:
    """Return ``count`` additional cases for each kind of randomized scenario among ``cases``."""
    first = [case for case in cases if case.family == FAMILY and case.id.endswith("-1")]
    existing = sum(case.family == FAMILY for case in cases)
    return [with_number(case, 1 + existing + number) for case in first for number in range(count)]


def cases_by_id(cases: Iterable[Case], ids: Iterable[str]) -> list[Case]:
    """Return the additional scenarios that ``ids`` names, such as `lives/voter-25` from a failure report."""
    scenarios = {case.id: case for case in cases if case.family == FAMILY}
    parts = [name.rpartition("-") for name in dict.fromkeys(ids) if name not in scenarios]
    return [
        with_number(scenarios[f"{prefix}-1"], int(number))
        for prefix, _, number in parts
        if number.isdecimal() and f"{prefix}-1" in scenarios
    ]


def shrink(result: Result, ask: RunCase, until: float) -> list[int] | None:
    """Return the numbers of the fewest actions found to still violate the same clause, or None if the whole scenario
    does not fail again.

    :param ask: runs a case.
    :param until: the deadline, in monotonic seconds.
    """
    # The case binds its scenario class to this keyword. `length` is the number of actions.
    length = result.case.check.keywords["life"].length  # type: ignore[attr-defined]
    clauses = {finding.clause for finding in result.outcome.findings}

    def fails(only: Sequence[int]) -> bool:
        rerun = ask(replace(result.case, check=partial(cast(Any, result.case.check), only=tuple(only))))
        return rerun.outcome.verdict is Verdict.FAIL and any(f.clause in clauses for f in rerun.outcome.findings)

    remaining = list(range(1, length + 1))
    if not fails(remaining):
        return None
    size = length // 2
    while size and time.monotonic() < until:
        for start in range(0, len(remaining), size):
            fewer = remaining[:start] + remaining[start + size :]
            if time.monotonic() < until and fails(fewer):
                remaining = fewer
                break
        else:
            size //= 2
    return remaining


def explain(results: Iterable[Result], ask: RunCase) -> None:
    """Shrink each failed scenario, and add the remaining actions to its notes. ``ask`` runs a case."""
    deadline = time.monotonic() + SHRINK_BUDGET_S
    for result in results:
        if result.case.family != FAMILY or result.outcome.verdict is not Verdict.FAIL or time.monotonic() > deadline:
            continue
        remaining = shrink(result, ask, deadline)
        action_log = next((note for note in result.outcome.notes if note.startswith("story of")), "")
        if remaining is None:
            result.outcome.notes.append("the same scenario did not fail a second time")
            continue
        actions = [
            act for act in action_log.partition(": ")[2].split("; ") if act.partition(" ")[0] in map(str, remaining)
        ]
        result.outcome.notes.append(f"it also fails with only these actions: {'; '.join(actions) or 'none'}")
