"""Which cases a run takes: by rung, role, id, document, section of SPEC.md, clause, level."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cached_property

from conformance._implementation_order import in_order
from conformance._role_scope import applies_to_role as binds
from conformance._role_scope import documents_of
from conformance._role_scope import is_supported_optional as adds_evidence
from conformance.case import Case, Level, Rung
from conformance.clauses import known
from dsdproto.errors import DsdpError
from dsdproto.registry import Role


class SelectionError(DsdpError):
    """What was asked for selects nothing; says what there is."""


@dataclass(frozen=True)
class Selection:
    """Empty means: no restriction. Several values of one kind add up, the kinds narrow each other."""

    rungs: tuple[Rung, ...] = ()
    roles: tuple[Role, ...] = ()
    ids: tuple[str, ...] = ()
    """Case ids; `*` and `?` stand for any characters. A family name alone stands for all of it."""
    sections: tuple[str, ...] = ()
    """`9` takes 9.1 and 9.2 too."""
    clauses: tuple[str, ...] = ()
    levels: tuple[Level, ...] = ()
    documents: tuple[str, ...] = ()
    supports: tuple[str, ...] = ()
    """The adapter's verbs and functions. With ``roles``, the cases of optional ones are taken only if listed here."""

    def takes(self, case: Case) -> bool:
        return (
            (not self.rungs or case.rung in self.rungs)
            and self._fits_roles(case)
            and (not self.ids or self._fits_ids(case))
            and (not self.sections or any(_within(case, section) for section in self.sections))
            and (not self.clauses or any(name in case.clauses for name in self.clauses))
            and (not self.levels or case.level in self.levels)
            and (not self.documents or case.document in self.documents)
        )

    @cached_property
    def _wildcards(self) -> list[str]:
        return [pattern for pattern in self.ids if set(pattern) & set("*?[")]

    def _fits_ids(self, case: Case) -> bool:
        is_named = case.id in self.ids or case.family in self.ids
        return is_named or any(fnmatchcase(case.id, pattern) for pattern in self._wildcards)

    def _fits_roles(self, case: Case) -> bool:
        """A role selects what it must do, unless another filter asks for more by name."""
        if not self.roles or self.ids or self.clauses or self.sections:
            return case.concerns(self.roles)
        supports = (*self.supports, "replay") if Rung.TRANSCRIPT in self.rungs else self.supports
        documents = self.documents or {name for role in self.roles for name in documents_of(role)}
        applies = any(binds(case, role) or adds_evidence(case, role, supports) for role in self.roles)
        return applies and case.document in documents

    def of(self, cases: Iterable[Case]) -> list[Case]:
        """The cases taken, by rung; those of chosen roles in the order in which one builds. Raises SelectionError where
        a pattern, clause or section fits no case."""
        everything = list(cases)
        names = {name for case in everything for name in (case.id, case.family)}
        for pattern in self.ids:
            if pattern not in names and not any(fnmatchcase(case.id, pattern) for case in everything):
                families = ", ".join(sorted({case.family for case in everything})) or "none yet"
                raise SelectionError(f"no case matches {pattern!r}; the families are: {families}")
        for name in self.clauses:
            if name not in known():
                raise SelectionError(f"SPEC.md has no clause {name!r}; `dsdp-conformance list --clauses` shows them")
        for section in self.sections:
            if not any(_inside(clause.section, section) for clause in known().values()):
                raise SelectionError(f"section {section!r} of SPEC.md has no clauses; use a number like `9` or `9.2`")
        taken = [case for case in everything if self.takes(case)]
        if not taken:
            raise SelectionError("no case is left after these filters; try them with `dsdp-conformance list`")
        return in_order(taken, self.roles) if self.roles else sorted(taken, key=lambda case: case.rung)


def _inside(section: str, asked: str) -> bool:
    return section == asked or section.startswith(f"{asked}.")


def _within(case: Case, asked: str) -> bool:
    return any(_inside(known()[name].section, asked) for name in case.clauses)
