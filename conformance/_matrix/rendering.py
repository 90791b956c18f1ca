"""Renders the interoperability matrix as terminal text or HTML, with one table per specification document."""

from __future__ import annotations

from collections import Counter

from conformance._matrix.table import Cell, Matrix
from conformance.report.groups import group_failures as group_similar
from conformance.report.html import rendered
from conformance.report.model import BadgeState, CaseReport
from conformance.report.terminal import BADGES, SHOWN_FAULTS, detail, safe
from conformance.report.terminal import LOUD as DETAILED_VERDICTS
from conformance.report.terminal import painted as colorize

COLUMN_WIDTH = 17
Rows = dict[tuple[str, str], dict[str, Cell]]
"""Cells by the letters of the two implementations, then by pairing."""


def text(matrix: Matrix, *, colour: bool) -> str:
    groups = group_similar(_problem_cases(matrix))
    lines = [line for group in groups[:SHOWN_FAULTS] for line in (*detail(group, colour, {}), "")]
    if len(groups) > SHOWN_FAULTS:
        lines += [f"({len(groups) - SHOWN_FAULTS} more; see --html or --json for the full list)", ""]
    lines += [f"{letter}  {safe(each.name)} {safe(each.version)}" for letter, each in matrix.implementations.items()]
    for document, rows in _tables(matrix).items():
        pairings = next(iter(rows.values()))
        lines += ["", f"{document:<8}{''.join(f'{name:<{COLUMN_WIDTH}}' for name in pairings)}".rstrip()]
        for (first, second), cells in rows.items():
            states = (
                colorize(cell.state.value, BADGES.get(cell.state, ""), colour)
                + " " * (COLUMN_WIDTH - len(cell.state.value))
                for cell in cells.values()
            )
            lines.append(f"  {first}-{second}   {''.join(states)}".rstrip())
    lines += ["", *(f"unsupported: {reason}" for reason in _unsupported(matrix))]
    if retried := [case.id for cell in matrix.cells for case in cell.cases if case.again]:
        lines.append(f"retried, because timing may have caused the first result: {', '.join(retried)}")
    lines.append(colorize(_headline(matrix), "1;32" if matrix.passed else "1;31", colour))
    return "\n".join(lines) + "\n"


def page(matrix: Matrix) -> str:
    """Return the matrix as a self-contained HTML page."""
    return rendered(
        "page.matrix.html.j2",
        matrix=matrix,
        tables=_tables(matrix),
        trouble=_problem_cases(matrix),
        headline=_headline(matrix),
    )


def _tables(matrix: Matrix) -> dict[str, Rows]:
    tables: dict[str, Rows] = {}
    for cell in matrix.cells:
        tables.setdefault(cell.document, {}).setdefault((cell.first, cell.second), {})[cell.pairing] = cell
    return tables


def _problem_cases(matrix: Matrix) -> list[CaseReport]:
    """Return the cases to show in detail: failures, errors, warnings, and inconclusive or unexpected results."""
    return [case for cell in matrix.cells for case in cell.cases if case.verdict in DETAILED_VERDICTS]


def _unsupported(matrix: Matrix) -> list[str]:
    cells = [cell for cell in matrix.cells if cell.state is BadgeState.UNSUPPORTED]
    reasons = [reason for cell in cells if not cell.cases for reason in cell.text.split(", ")]
    return list(dict.fromkeys([*reasons, *(safe(case.reason) for cell in cells for case in cell.cases)]))


def _headline(matrix: Matrix) -> str:
    states = Counter(cell.state for cell in matrix.cells)
    counted = ", ".join(f"{states[state]} {state.value}" for state in BadgeState if states[state])
    summary = f"{len(matrix.cells)} pairings: {counted}; seed {matrix.run.seed}, {matrix.run.seconds:.0f} s"
    return f"Not finished: {matrix.run.interrupted}; {summary}" if matrix.run.interrupted else summary
