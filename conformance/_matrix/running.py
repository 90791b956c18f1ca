"""Has the implementations meet, and fills the matrix with what came of it."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace

from conformance._matrix.table import DOCUMENTS, FORMAT, LETTERS, Matrix, planned
from conformance.case import Case
from conformance.door.exec import ExecDoor
from conformance.door.mixed import MixedDoor
from conformance.report.make import machine, now, report
from conformance.report.model import Testee
from conformance.runner import Options, Progress, Runner
from conformance.selection import Selection
from conformance.verdict import Conclusion
from dsdproto.errors import LocalError


class _Door(MixedDoor):
    def lacks(self, case: Case) -> Conclusion | None:
        """Nothing: a cell has cases only where both sides have what it takes."""
        return None


def run(
    commands: Sequence[str],
    options: Options,
    *,
    command_line: str,
    documents: Sequence[str] = (),
    ids: Sequence[str] = (),
    progress: Progress | None = None,
) -> Matrix:
    """:param commands: of the implementations, each behind the exec door.
    :param documents: whose tables are made; none: all.
    :param ids: of the cases that are asked, where `*` and `?` are wild; none: all.

    Raises LocalError for a command that does not describe itself, and SelectionError for an id that fits no case.
    """
    if len(commands) > len(LETTERS):
        raise LocalError(f"a matrix has at most {len(LETTERS)} implementations; leave some --exec out")
    started, begin = now(), time.monotonic()
    with _Door([ExecDoor(command, patience=options.patience) for command in commands]) as door:
        stocks = [each.stock() for each in door.doors]
        cells = list(planned(stocks, [name for name in DOCUMENTS if name in documents or not documents]))
        cases = [case for cell in cells for case in cell.cases]
        runner = Runner(door, options, progress)
        results = runner.run(Selection(ids=tuple(ids)).of(cases) if ids else cases)
        about = door.about()
    made = report(
        results,
        about,
        options,
        started=started,
        seconds=time.monotonic() - begin,
        command=command_line,
        platform=machine(),
        interrupted=runner.interrupted,
    )
    reports = {case.id: replace(case, reproduce=case.reproduce.replace(" run ", " matrix ", 1)) for case in made.cases}
    testees = {
        letter: Testee(each.name, each.version, each.door, list(each.roles), list(each.supports))
        for letter, each in zip(LETTERS, (stock.about for stock in stocks))
    }
    filled = [cell.filled(reports) for cell in cells]
    return Matrix(FORMAT, made.suite, made.spec, testees, made.run, made.passed, filled)
