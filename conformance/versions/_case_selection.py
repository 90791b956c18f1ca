"""Selects the cases that apply to a version of the specification, for nodes that implement an earlier draft."""

from __future__ import annotations

from collections.abc import Iterable

from conformance.case import Case
from conformance.versions.frozen import NOW, Version, names


def said(cases: Iterable[Case], version: Version) -> list[Case]:
    """Return the cases whose clauses all exist in ``version`` and whose :attr:`Case.since` is not later."""
    order = names()
    rank = _rank(version.name, order)
    return [case for case in cases if _rank(case.since, order) <= rank and _has_clauses(case, version)]


def _has_clauses(case: Case, version: Version) -> bool:
    return version.name == NOW or all(name in version.clauses for name in case.clauses)


def _rank(name: str, order: list[str]) -> int:
    """Return a version's sort position. An unfrozen version follows the frozen ones, and :data:`NOW` is last."""
    if not name:
        return -1
    return order.index(name) if name in order else len(order) + (name == NOW)
