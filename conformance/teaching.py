"""The suggested order for implementing a node, which `--first` and the role pages follow: encoding, identifiers, the
connection, a first session, refusals, and finally cases that wait for timeouts."""

from __future__ import annotations

from collections.abc import Collection

from conformance.case import Case, Rung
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
TO_BEGIN = {
    Role.CLIENT: "Receive a first stream",
    Role.LEADER: "Serve a first stream",
    Role.DRAFTER: "Get a first draft accepted",
    Role.VERIFIER: "Send a first verdict",
    Role.VOTER: "Cast a first vote",
    Role.STAGE: "Compute the first rows",
}
"""The heading of the first part of each role's page."""
EARLY: dict[Role | None, str] = {
    None: "F-1 F-2 F-4 B-1 B-2 B-3 B-4 B-7 B-8 B-9 T-1 T-2 T-4 T-6 T-7 C-1 C-3 C-5 C-6 C-7 C-8 CH-1 CH-2 CH-3 CH-6 "
    "CH-8 H-1 H-2 R-1 R-4 R-5 R-6 E-1 E-2 S-2 S-PFX-1 S-PFX-2 S-PFX-3 S-PFX-4 S-11",
    Role.CLIENT: "S-1 S-7 S-8 S-10 S-14",
    Role.LEADER: "S-1 S-7 S-8 S-9 S-10 S-12 L-1 L-5 L-6 L-13 V-2 V-3 V-4 V-6 K-2 K-3",
    Role.DRAFTER: "D-1 D-2 D-3 D-4 D-6 D-7 D-10 D-11 D-14 D-16 R-8 S-3",
    Role.VERIFIER: "V-1 V-2 V-3 V-4 V-5 V-10 S-3 S-9 S-16 S-SAMP-1 S-SAMP-2 S-SAMP-3 S-SAMP-12 S-TM1-1 S-TM1-2 S-TM1-3",
    Role.VOTER: "Q-2 Q-10 Q-11 Q-17 Q-20 Q-22 Q-24 Q-25 Q-60",
    Role.STAGE: "LY-1 LY-2 LY-4 LY-5 LY-6",
}
"""The clauses that each role needs to pass its first case. The key None applies to all roles."""
SOON: dict[Role | None, str] = {
    None: "HELLO READY PING PONG ERROR Limits ModelOffer Contract Sampling",
    Role.CLIENT: "OPEN OPENED BLOCK END",
    Role.LEADER: "OPEN OPENED BLOCK END ASSIGN ASSIGNED VERIFY VERDICT RELEASE",
    Role.DRAFTER: "ATTACH ATTACHED PROPOSE ADVANCE DETACH",
    Role.VERIFIER: "ASSIGN ASSIGNED VERIFY VERDICT RELEASE",
    Role.VOTER: "ENLIST ENLISTED PREPARE VOTE",
    Role.STAGE: "SEAT SEATED ROWS PASSED VACATE",
}
"""The messages and records that each role needs to pass its first case."""
ROLES = (Role.DRAFTER, Role.VERIFIER, Role.CLIENT, Role.LEADER, Role.VOTER, Role.STAGE)
"""The roles, simplest first."""


def in_order(cases: Collection[Case], roles: Collection[Role] = ()) -> list[Case]:
    """Sort cases into implementation order for a node with these roles. Empty ``roles`` means all."""
    families = [*VECTORS[None], *(name for role in ROLES if role in roles or not roles for name in VECTORS[role])]
    return sorted(cases, key=lambda case: (case.rung, *_place(case, families)))


def _place(case: Case, families: list[str]) -> tuple[int, ...]:
    if case.rung < Rung.LIVE:
        return (families.index(case.family) if case.family in families else len(families),)
    if case.role is None:
        return (len(ROLES),)
    role = ROLES.index(case.role)
    if case.id == FIRST[case.role]:
        return (role, 1)
    links = case.family.endswith("-link")
    if case.waits or case.bracket:  # Refusal cases say little until the happy path works.
        return (role, 5 if case.waits else 4 if links else 3, _chapter(case))
    return (role, 0 if links else 2, _chapter(case))


def _chapter(case: Case) -> int:
    number = int(known()[case.clauses[0]].section.partition(".")[0])
    return CHAPTERS.index(number) if number in CHAPTERS else len(CHAPTERS)
