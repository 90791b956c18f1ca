"""Runs the interoperability scenarios and collects their results in a matrix."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace

from conformance._matrix.table import DOCUMENTS, FORMAT, LETTERS, Matrix, planned
from conformance.case import Case
from conformance.door.exec import ExecDoor
from conformance.door.mixed import MixedAdapter
from conformance.report.make import machine, now, report
from conformance.report.model import Testee
from conformance.runner import Options, Progress, Runner
from conformance.selection import Selection
from conformance.verdict import Conclusion
from dsdproto.errors import LocalError


class _Door(MixedAdapter):  # A "door" is the adapter through which the suite starts and drives an implementation.
    def lacks(self, case: Case) -> Conclusion | None:
        """Return None, because cases are only planned for implementations that support them."""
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
    """Test each pair of the implementations started by ``commands`` (as given to `--exec`), and return the results.

    :param documents: documents to build tables for; empty means all.
    :param ids: case ids to run, with `*` and `?` as wildcards; empty means all.
    Raises LocalError if a command does not answer `describe`, and SelectionError if an id matches no case.
    """
    if len(commands) > len(LETTERS):
        raise LocalError(f"a matrix has at most {len(LETTERS)} implementations; pass fewer --exec options")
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
