"""Load and validate the TOML tables that show how each MUST requirement is tested.

An entry quotes its sentence (``quote``) and lists the mutants, deliberately broken implementations, that violate it
(``nodes``). It can also exempt some violations from testing (``excused``), exempt the whole requirement (``excuse``),
or refer to other requirements whose tests cover it (``same``).
"""

from __future__ import annotations

import tomllib
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from importlib import resources
from typing import Any

from conformance.clauses import CORE, Clause
from conformance.clauses import known as spec_clauses
from conformance.mutants.table import MUTANTS
from conformance.requirements._sentences import sentences

HELD = (CORE, "quorum")
"""The documents whose coverage is tracked per requirement. The others are tracked per clause."""
_ENTRY_KEYS = {"quote", "nodes", "excused", "excuse", "same"}
_MIN_REASON_WORDS = 5

Tables = Mapping[str, Mapping[str, Any]]


@dataclass(frozen=True)
class Situation:
    """One way to violate a requirement. It has either a mutant and the cases that detect it, or an exemption."""

    name: str
    mutant: str = ""
    cases: tuple[str, ...] = ()
    excuse: str = ""
    """The reason for the exemption, if any."""


@dataclass(frozen=True)
class Requirement:
    """One MUST sentence. ``same`` lists the requirements that are violated whenever this one is."""

    id: str
    clause: Clause
    text: str
    situations: tuple[Situation, ...] = ()
    same: tuple[str, ...] = ()

    @property
    def cases(self) -> tuple[str, ...]:
        """Ids of the cases that test this requirement."""
        return tuple(dict.fromkeys(case for situation in self.situations for case in situation.cases))

    @property
    def covered(self) -> bool:
        return bool(self.situations or self.same)


@cache
def tables() -> Tables:
    """Return the entries of all tables by requirement id. Raise ValueError if one appears in two files."""
    found: dict[str, Any] = {}
    for path in sorted(resources.files("conformance.requirements").joinpath("tables").iterdir(), key=str):
        entries = tomllib.loads(path.read_text("utf-8"))
        if duplicates := sorted(found.keys() & entries.keys()):
            raise ValueError(f"{path.name} defines the requirement {duplicates[0]}, which another table has too")
        found |= entries
    return found


@cache
def requirements() -> dict[str, Requirement]:
    """Return the requirements of the core and quorum documents, by id, in specification order."""
    return _requirements(spec_clauses(), tables())


def excused_clauses() -> dict[str, str]:
    """Return the reasons for each clause whose requirements are all exempt from testing."""
    by_clause: dict[str, list[Requirement]] = {}
    for each in requirements().values():
        by_clause.setdefault(each.clause.id, []).append(each)
    return {
        name: " ".join(dict.fromkeys(one.excuse for each in group for one in each.situations))
        for name, group in by_clause.items()
        if all(each.situations and not each.cases for each in group)
    }


def _requirements(clauses: Mapping[str, Clause], entries: Tables) -> dict[str, Requirement]:
    found = {}
    for clause in clauses.values():
        if clause.document in HELD:
            for name, text in sentences(clause).items():
                entry = entries.get(name, {})
                found[name] = Requirement(name, clause, text, tuple(_situations(entry)), tuple(entry.get("same", ())))
    return found


def _situations(entry: Mapping[str, Any]) -> Iterator[Situation]:
    """Yield an entry's mutants, each with the cases that detect it, and then its exemptions."""
    for name in entry.get("nodes", ()):
        if name in MUTANTS:
            yield Situation(MUTANTS[name].breaks, name, MUTANTS[name].killers)
    for situation, why in entry.get("excused", {}).items():
        yield Situation(situation, excuse=why)
    if "excuse" in entry:
        yield Situation("", excuse=entry["excuse"])


def faults(clauses: Mapping[str, Clause], entries: Tables) -> list[str]:
    """Return the gaps in the tables and their mismatches with the clauses. Each line starts with a requirement id."""
    found = _requirements(clauses, entries)
    mutant_counts = Counter(mutant_name for entry in entries.values() for mutant_name in entry.get("nodes", ()))
    lines = [f"{name}: the specification has no such requirement" for name in entries if name not in found]
    for name, each in found.items():
        if name in entries:
            lines += [f"{name}: {fault}" for fault in _entry_errors(each, entries[name], found, mutant_counts)]
        if not each.covered:
            lines.append(f"{name}: neither a mutant nor an exemption: {each.text}")
    return lines


def _entry_errors(
    requirement: Requirement, entry: Mapping[str, Any], others: Mapping[str, Requirement], mutant_counts: Counter[str]
) -> Iterator[str]:
    for key in sorted(entry.keys() - _ENTRY_KEYS):
        yield f"unknown key {key!r}"
    quote = entry.get("quote", "")
    if not quote or quote not in requirement.text:
        yield f"its quote is not in its sentence: {requirement.text}"
    elif sum(quote in text for text in sentences(requirement.clause).values()) > 1:
        yield "its quote also matches another sentence of the clause"
    for mutant_name in entry.get("nodes", ()):
        if mutant_name not in MUTANTS:
            yield f"there is no mutant {mutant_name}"
        elif MUTANTS[mutant_name].clause != requirement.clause.id:
            yield f"{mutant_name} breaks {MUTANTS[mutant_name].clause}"
        elif mutant_counts[mutant_name] > 1:
            yield f"{mutant_name} is also listed for another requirement"
    if "excuse" in entry and entry.keys() & {"nodes", "excused", "same"}:
        yield "`excuse` cannot be combined with `nodes`, `excused` or `same`"
    if any(
        not situation.mutant and len(situation.excuse.split()) < _MIN_REASON_WORDS
        for situation in requirement.situations
    ):
        yield "exempted without an adequate reason"
    for name in requirement.same:
        if name not in others or not others[name].cases:
            yield f"said to be the same as {name}, which has no case"
