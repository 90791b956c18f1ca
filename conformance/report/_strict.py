"""Decides whether a run tested enough for `--strict`. Failed cases fail a run with or without it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace

from conformance._role_scope import applies_to_role, documents_of
from conformance.case import Case
from conformance.clauses import CORE
from conformance.report._documents import is_gap
from conformance.report.model import BadgeState, Report
from conformance.runner import Result
from conformance.selection import Selection
from conformance.verdict import Verdict
from dsdproto.registry import Role


def apply_strict(report: Report, results: Sequence[Result], selection: Selection) -> Report:
    """Return the report, marked as failed if the implementation left a required part of the selection untested."""
    roles = selection.roles or [Role[name.upper()] for name in report.judged_roles]
    gaps = Counter(
        result.outcome.reason
        for result in results
        if is_gap(result) and _is_required(result.case, roles, selection.documents)
    )
    failures = [f"{count} not tested: {reason}" for reason, count in gaps.most_common()]
    for document in report.documents:
        if document.name in selection.documents and document.state is BadgeState.UNSUPPORTED:
            failures.append(f"the implementation does not offer {document.name}")
    if not any(result.outcome.verdict is Verdict.PASS for result in results):
        failures.insert(0, "no case passed")
    return replace(report, passed=report.passed and not failures, strict_failures=failures)


def _is_required(case: Case, roles: Collection[Role], documents: Collection[str]) -> bool:
    if case.joining or not roles:
        return case.document in (CORE, *documents)
    return any(applies_to_role(case, role) and case.document in (*documents_of(role), *documents) for role in roles)
