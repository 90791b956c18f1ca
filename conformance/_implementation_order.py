"""The suggested order for implementing a node, which `--first` follows: encoding, identifiers, the
connection, a first session, refusals, and finally cases that wait for timeouts."""

from __future__ import annotations

from collections.abc import Collection

from conformance.case import Case
from conformance.case import Rung as SuiteLevel
from conformance.clauses import known
from dsdproto.registry import Role

CHAPTERS = (2, 3, 7, 8, 20, 19, 10, 4, 9, 11, 12, 13, 14, 15, 16, 17, 18, 6, 5, 21)
"""Chapters of SPEC.md in implementation order. Purely explanatory ones are omitted."""
VECTORS = {
    None: ("frame", "cbor", "message", "negotiate", "identity", "prefix"),
    Role.CLIENT: (),
    Role.LEADER: ("trie", "verdict", "propose", "verify"),
    Role.DRAFTER: ("drafter", "propose"),
    Role.VERIFIER: (
        *("choice", "siblings", "score", "fixed", "philox", "tm1", "vocabulary", "verify", "verdict"),
        *("wide", "parameters", "state"),
    ),
    Role.VOTER: ("voter", "commit"),
    Role.STAGE: ("tm1",),
}
"""The level 1 and 2 case families that each role needs. The key None applies to all roles."""
FIRST = {
    Role.CLIENT: "client/whole-stream", Role.LEADER: "leader/solo-greedy", Role.DRAFTER: "drafter/attached-first",
    Role.VERIFIER: "verifier/greedy", Role.VOTER: "voter/promise",
    Role.STAGE: "stage/chain",
}  # fmt: skip
"""The live case that a new node of a role should pass first."""
ROLES = (Role.DRAFTER, Role.VERIFIER, Role.CLIENT, Role.LEADER, Role.VOTER, Role.STAGE)
"""The roles, simplest first."""


def in_order(cases: Collection[Case], roles: Collection[Role] = ()) -> list[Case]:
    """Sort cases by level, then in implementation order for a node with these roles. Empty ``roles`` means all."""
    families = [*VECTORS[None], *(name for role in ROLES if role in roles or not roles for name in VECTORS[role])]
    return sorted(cases, key=lambda case: (case.rung, *_sort_key(case, families)))


def _sort_key(case: Case, families: list[str]) -> tuple[int, ...]:
    """Return the case's rank within its level.

    Test vectors sort by family. Live cases sort by role, then by phase: link basics (0), the first session (1),
    other sessions (2), session refusals (3), link refusals (4) and cases that wait for a timeout (5).
    """
    if case.rung < SuiteLevel.LIVE:
        return (families.index(case.family) if case.family in families else len(families),)
    if case.role is None:
        return (len(ROLES),)
    role = ROLES.index(case.role)
    if case.id == FIRST[case.role]:
        return (role, 1)
    is_link_case = case.family.endswith("-link")
    if case.waits or case.bracket:  # Refusal cases say little until the happy path works.
        return (role, 5 if case.waits else 4 if is_link_case else 3, _chapter(case))
    return (role, 0 if is_link_case else 2, _chapter(case))


def _chapter(case: Case) -> int:
    number = int(known()[case.clauses[0]].section.partition(".")[0])
    return CHAPTERS.index(number) if number in CHAPTERS else len(CHAPTERS)
