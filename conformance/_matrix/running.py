"""Runs the interoperability scenarios and collects their results in a matrix."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace

from conformance._matrix.table import DOCUMENTS, FORMAT, LETTERS, Matrix, plan_cells
from conformance.case import Case
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.door.mixed import MixedAdapter
from conformance.report.make import machine, now, report
from conformance.report.model import Testee as Implementation
from conformance.runner import Options, Progress, Runner
from conformance.selection import Selection
from conformance.verdict import Conclusion
from dsdproto.errors import LocalError


class _MatrixAdapter(MixedAdapter):
    def lacks(self, case: Case) -> Conclusion | None:
        """Return no reason to skip, because cases are only planned for implementations that support them."""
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

    :param options: test runner settings. Their timeout multiplier also applies to starting the implementations.
    :param documents: parts of the spec (core, quorum) to build tables for; empty means all.
    :param ids: case ids to run, with `*` and `?` as wildcards; empty means all.
    Raises LocalError if a command fails the `describe` handshake, and SelectionError if an id matches no case.
    """
    if len(commands) > len(LETTERS):
        raise LocalError(f"a matrix has at most {len(LETTERS)} implementations; pass fewer --exec options")
    started, begin = now(), time.monotonic()
    with _MatrixAdapter([ExecAdapter(command, patience=options.patience) for command in commands]) as adapter:
        launchers = [each.stock() for each in adapter.doors]  # One node launcher per implementation.
        cells = list(plan_cells(launchers, [name for name in DOCUMENTS if name in documents or not documents]))
        cases = [case for cell in cells for case in cell.cases]
        runner = Runner(adapter, options, progress)
        results = runner.run(Selection(ids=tuple(ids)).of(cases) if ids else cases)
        description = adapter.about()
    full_report = report(
        results,
        description,
        options,
        started=started,
        seconds=time.monotonic() - begin,
        command=command_line,
        platform=machine(),
        interrupted=runner.interrupted,
    )
    reports = {
        case.id: replace(case, reproduce=case.reproduce.replace(" run ", " matrix ", 1)) for case in full_report.cases
    }
    # Label the implementations A, B, ..., each with its name, version, command line, roles and capabilities.
    implementations = {
        letter: Implementation(each.name, each.version, each.door, list(each.roles), list(each.supports))
        for letter, each in zip(LETTERS, (launcher.about for launcher in launchers))
    }
    result_cells = [cell.filled(reports) for cell in cells]
    return Matrix(
        FORMAT, full_report.suite, full_report.spec, implementations, full_report.run, full_report.passed, result_cells
    )
