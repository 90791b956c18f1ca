"""Groups cases with the same failure, or the same reason for being skipped, so that reports show each once."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from conformance.report.model import CaseReport
from conformance.verdict import Verdict

VALUES = re.compile(r"\b[0-9a-f]{8,}\b|\d+(\.\d+)?")
"""Hex strings and numbers, which vary between cases that fail for the same reason."""


@dataclass(frozen=True)
class Group:
    """One or more cases with the same verdict."""

    cases: Sequence[CaseReport]

    @property
    def first(self) -> CaseReport:
        return self.cases[0]

    @property
    def verdict(self) -> Verdict:
        return self.first.verdict

    def names(self, most: int) -> str:
        """Return the first ``most`` case ids, followed by a count of the rest."""
        more = len(self.cases) - most
        shown = ", ".join(case.id for case in self.cases[:most])
        return f"{shown} and {more} more" if more > 0 else shown


def group_failures(cases: Iterable[CaseReport]) -> list[Group]:
    """Group cases that failed in the same way, ignoring specific values, in order of first occurrence."""
    return _grouped(cases, _failure_key)


def group_skipped(cases: Iterable[CaseReport]) -> list[Group]:
    """Group unsupported and skipped cases by reason, largest group first."""
    groups = _grouped((case for case in cases if case.verdict in (Verdict.UNSUPPORTED, Verdict.SKIP)), _reason)
    return sorted(groups, key=lambda group: -len(group.cases))


def _grouped(cases: Iterable[CaseReport], key: Callable[[CaseReport], Any]) -> list[Group]:
    found: dict[Any, list[CaseReport]] = {}
    for case in cases:
        found.setdefault((case.verdict, key(case)), []).append(case)
    return [Group(group) for group in found.values()]


def _reason(case: CaseReport) -> str:
    return VALUES.sub("#", case.reason)


def _failure_key(case: CaseReport) -> Any:
    """Return the grouping key of a failure. Text after a colon in ``got`` is case-specific and is ignored."""
    if not case.findings or case.verdict in (Verdict.XFAIL, Verdict.XPASS, Verdict.ERROR):
        return _reason(case)
    return tuple(
        (
            finding.clause,
            *(VALUES.sub("#", text) for text in (finding.said, finding.wanted, finding.got.partition(":")[0])),
        )
        for finding in case.findings
    )
