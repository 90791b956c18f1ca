"""Which clauses have cases, which are excused, which have neither: ``dsdp-conformance list --uncovered``.

A MUST has a case or an excuse. The core and `quorum` have that for each requirement (:mod:`conformance.requirements`);
for the other documents, `excused.json` says why a clause cannot be tested from outside.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from conformance.case import Case
from conformance.clauses import Clause, Level, excused, known
from conformance.requirements import Requirement, excused_clauses, requirements


@dataclass(frozen=True)
class Coverage:
    clauses: Mapping[str, Clause]
    cases: Mapping[str, tuple[str, ...]]
    """Ids of the cases of each clause."""
    excused: Mapping[str, str]

    @property
    def uncovered(self) -> list[Clause]:
        """Without case and without excuse, of every level, in the order of SPEC.md."""
        return [clause for name, clause in self.clauses.items() if name not in self.cases and name not in self.excused]

    @property
    def open_requirements(self) -> list[Requirement]:
        """Those without a broken node and without an excuse."""
        return [each for each in requirements().values() if not each.covered]

    def faults(self) -> list[str]:
        """What is wrong with the tables."""
        faults = [
            f"{clause.id}: a MUST with neither a case nor an exemption"
            for clause in self.uncovered
            if clause.level is Level.MUST
        ]
        for name, reason in self.excused.items():
            if name not in self.clauses:
                faults.append(f"{name}: exempted, but SPEC.md has no such clause")
            elif name in self.cases:
                faults.append(f"{name}: exempted, but tested by {', '.join(self.cases[name])}")
            if len(reason.split()) < 5:
                faults.append(f"{name}: exempted without an adequate reason")
        unknown = sorted(self.cases.keys() - self.clauses.keys())
        faults += [f"{name}: has cases, but SPEC.md has no such clause" for name in unknown]
        return faults


def coverage(cases: Iterable[Case], excuses: Mapping[str, str] | None = None) -> Coverage:
    by_clause: dict[str, tuple[str, ...]] = {}
    for case in cases:
        for name in case.clauses:
            by_clause[name] = (*by_clause.get(name, ()), case.id)
    if excuses is None:
        excuses = {name: why for name, why in excused_clauses().items() if name not in by_clause} | excused()
    return Coverage(known(), by_clause, excuses)
