"""Lives in a run: more of them than each run has, and of one that failed the smallest part that fails still."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

from conformance.case import Case
from conformance.live.story import once_more
from conformance.runner import Result
from conformance.verdict import Verdict

FAMILY = "lives"
SECONDS = 90.0
"""For all that is tried to make the failing stories of a run smaller."""
Ask = Callable[[Case], Result]


def more(cases: Iterable[Case], count: int) -> list[Case]:
    """``count`` further stories of each life that is among the cases."""
    first = [case for case in cases if case.family == FAMILY and case.id.endswith("-1")]
    taken = sum(case.family == FAMILY for case in cases)
    return [once_more(case, 1 + taken + number) for case in first for number in range(count)]


def named(cases: Iterable[Case], ids: Iterable[str]) -> list[Case]:
    """The further stories among ``ids``, such as `lives/voter-25`: a run names them so when they fail."""
    lives = {case.id: case for case in cases if case.family == FAMILY}
    parts = [name.rpartition("-") for name in dict.fromkeys(ids) if name not in lives]
    return [
        once_more(lives[f"{life}-1"], int(number))
        for life, _, number in parts
        if number.isdecimal() and f"{life}-1" in lives
    ]


def shrunk(result: Result, ask: Ask, until: float) -> list[int] | None:
    """Numbers of the acts of the smallest part of a story that was found to fail by the same clause; None: the whole
    story did not fail a second time.

    :param ask: runs a case.
    :param until: monotonic seconds after which no more is tried.
    """
    length = result.case.check.keywords["life"].length  # type: ignore[attr-defined]
    clauses = {finding.clause for finding in result.outcome.findings}

    def fails(only: Sequence[int]) -> bool:
        again = ask(replace(result.case, check=partial(cast(Any, result.case.check), only=tuple(only))))
        return again.outcome.verdict is Verdict.FAIL and any(f.clause in clauses for f in again.outcome.findings)

    kept = list(range(1, length + 1))
    if not fails(kept):
        return None
    size = length // 2
    while size and time.monotonic() < until:
        for start in range(0, len(kept), size):
            fewer = kept[:start] + kept[start + size :]
            if time.monotonic() < until and fails(fewer):
                kept = fewer
                break
        else:
            size //= 2
    return kept


def explain(results: Iterable[Result], ask: Ask) -> None:
    """Puts the smallest failing part of each story that failed into its notes."""
    until = time.monotonic() + SECONDS
    for result in results:
        if result.case.family != FAMILY or result.outcome.verdict is not Verdict.FAIL or time.monotonic() > until:
            continue
        kept = shrunk(result, ask, until)
        told = next((note for note in result.outcome.notes if note.startswith("story of")), "")
        if kept is None:
            result.outcome.notes.append("the same story did not fail a second time")
            continue
        acts = [act for act in told.partition(": ")[2].split("; ") if act.partition(" ")[0] in map(str, kept)]
        result.outcome.notes.append(f"it fails with these acts alone, too: {'; '.join(acts) or 'none'}")
