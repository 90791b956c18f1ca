"""Adds extra randomized scenarios (`lives/*`) to a run, and shrinks failing ones to a minimal list of actions."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

from conformance.case import Case
from conformance.live._kit.random_scenario import LOG_NOTE, with_number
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
    remaining = list(range(1, length + 1))
    if _fail_again(result, ask, remaining) is None:
        return None
    size = length // 2
    while size and time.monotonic() < until:
        for start in range(0, len(remaining), size):
            fewer = remaining[:start] + remaining[start + size :]
            if time.monotonic() < until and _fail_again(result, ask, fewer):
                remaining = fewer
                break
        else:
            size //= 2
    return remaining


def _fail_again(result: Result, ask: RunCase, only: Sequence[int]) -> Result | None:
    """Run a failed scenario with only these actions. Return the new result if it violates one of the same clauses."""
    clauses = {finding.clause for finding in result.outcome.findings}
    rerun = ask(replace(result.case, check=partial(cast(Any, result.case.check), only=tuple(only))))
    same = rerun.outcome.verdict is Verdict.FAIL and any(each.clause in clauses for each in rerun.outcome.findings)
    return rerun if same else None


def explain(results: Iterable[Result], ask: RunCase) -> None:
    """Shrink each failed scenario, and add the events of the reduced run to its notes. ``ask`` runs a case."""
    deadline = time.monotonic() + SHRINK_BUDGET_S
    for result in results:
        if result.case.family != FAMILY or result.outcome.verdict is not Verdict.FAIL or time.monotonic() > deadline:
            continue
        remaining = shrink(result, ask, deadline)
        # The reduced run describes itself, because an action does something else once earlier ones are removed.
        reduced = None if remaining is None else _fail_again(result, ask, remaining)
        if reduced is None:
            result.outcome.notes.append("the same scenario does not fail every time")
        else:
            log = next((note for note in reduced.outcome.notes if note.startswith(LOG_NOTE)), "")
            result.outcome.notes.append(f"it also fails with only these actions: {log.partition(': ')[2] or 'none'}")
