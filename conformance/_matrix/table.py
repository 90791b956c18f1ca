"""Data model of the interoperability matrix: the cases planned for each cell, and their results."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from string import ascii_uppercase

from conformance._matrix.pairings import CORE, PAIRINGS, QUORUM, Pairing, PairingRun
from conformance.case import Case
from conformance.case import Rung as SuiteLevel
from conformance.chaos.pool import Stock as NodeLauncher
from conformance.chaos.town import Town as ChaosCluster
from conformance.report.model import BadgeState, CaseReport, Run, Spec, Suite, badge
from conformance.report.model import Testee as Implementation
from conformance.verdict import Verdict

FORMAT = 1  # Version of the matrix's JSON format.
DOCUMENTS = (CORE, QUORUM)
LETTERS = ascii_uppercase
"""Labels of the implementations in tables, in the order of their commands."""


@dataclass(frozen=True)
class Cell:
    """The result of one pairing. ``first`` and ``second`` label the implementations that have its two roles."""

    document: str
    pairing: str
    first: str
    second: str
    state: BadgeState
    text: str
    cases: list[CaseReport]
    """One case for each choice of dialer."""


@dataclass(frozen=True)
class Matrix:
    format: int
    suite: Suite
    spec: Spec
    implementations: dict[str, Implementation]
    """Keyed by letter."""
    run: Run
    passed: bool
    """True if the run finished and no pairing failed."""
    cells: list[Cell]


@dataclass(frozen=True)
class Planned:
    """A cell before the run. It either has cases, or is unsupported and states the reason."""

    cell: Cell
    cases: tuple[Case, ...]

    def filled(self, reports: Mapping[str, CaseReport]) -> Cell:
        """Return the cell with its results, given the reports of the selected cases by id."""
        if not self.cases:
            return self.cell
        found = [reports[case.id] for case in self.cases if case.id in reports]
        summary = badge(SuiteLevel.CHAOS, [case.verdict for case in found], len(self.cases))
        # A drafter whose drafts never arrive breaks only a SHOULD, and a node may be unable to dial.
        has_gaps = any(case.verdict in (Verdict.WARN, Verdict.UNSUPPORTED) for case in found)
        worked = any(case.verdict in (Verdict.WARN, Verdict.PASS) for case in found)
        no_failure = summary.state in (BadgeState.PASSED, BadgeState.UNSUPPORTED)
        state = BadgeState.PARTIAL if no_failure and has_gaps and worked else summary.state
        return replace(self.cell, state=state, text=summary.text, cases=found)


def plan_cells(launchers: Sequence[NodeLauncher], documents: Sequence[str] = DOCUMENTS) -> Iterator[Planned]:
    """Yield cells for every ordered pair of implementations. Self-pairs help to attribute a failure."""
    by_letter = dict(zip(LETTERS, launchers))
    for document, letters, pairing in product(documents, product(by_letter, repeat=2), PAIRINGS):
        if document not in pairing.documents:
            continue
        first, second = letters
        reasons = [
            f"{letter} {reason}"
            for letter, roles in zip(letters, pairing.roles(document))
            for reason in _unsupported_reasons(by_letter[letter], [role.name.lower() for role in roles])
        ]
        cell = Cell(
            document, pairing.name, first, second, BadgeState.UNSUPPORTED, ", ".join(dict.fromkeys(reasons)), []
        )
        cases = (_case(cell, pairing, by_letter, first_dials) for first_dials in (True, False))
        yield Planned(cell, () if reasons else tuple(cases))


def _unsupported_reasons(launcher: NodeLauncher, roles: Sequence[str]) -> list[str]:
    if "start" not in launcher.about.supports:
        return ["does not support start"]
    return [f"has no {role} role" for role in roles if role not in launcher.about.roles]


def _case(cell: Cell, pairing: Pairing, launchers: Mapping[str, NodeLauncher], first_dials: bool) -> Case:
    first, second = pairing.first.name.lower(), pairing.second.name.lower()
    sides = [f"{first} of {cell.first}", f"{second} of {cell.second}"]
    dialer, acceptor = sides if first_dials else sides[::-1]
    name = f"{dialer}-dials-{acceptor}".replace(" of ", "-").lower()
    check = partial(
        _run_pairing, pairing, launchers[cell.first], launchers[cell.second], first_dials, cell.document == QUORUM
    )
    title = f"A {dialer} dials a {acceptor}"
    return Case(
        f"{cell.document}/{name}", title, pairing.clauses, SuiteLevel.CHAOS, check, pairing.first, timeout=120.0
    )


async def _run_pairing(
    pairing: Pairing, first: NodeLauncher, second: NodeLauncher, first_dials: bool, quorum: bool, t: ChaosCluster
) -> None:
    await pairing.play(PairingRun(t, first, second, first_dials, quorum))
