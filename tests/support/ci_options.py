"""pytest options for continuous integration: run a slice of the tests, and fail on unexpected skips."""

import re
import zlib
from pathlib import Path

import pytest


def pytest_addoption(parser):
    parser.addoption("--slice", metavar="K/N", help="run only slice K (modulo N) of N disjoint slices of the tests")
    parser.addoption("--expected-skips", metavar="FILE", help="fail if a skip's reason matches no regex in FILE")


def pytest_configure(config):
    if path := config.getoption("expected_skips"):
        config.pluginmanager.register(SkipCheck(Path(path)))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if not (option := config.getoption("slice")):
        return
    if not (match := re.fullmatch(r"(\d+)/([1-9]\d*)", option)):
        raise pytest.UsageError(f"--slice {option}: expected K/N, such as 3/10")
    index, count = map(int, match.groups())
    others = {item for item in items if zlib.crc32(item.nodeid.encode()) % count != index % count}
    config.hook.pytest_deselected(items=list(others))
    items[:] = [item for item in items if item not in others]


class SkipCheck:
    """Fails a run with unlisted skips, because a missing tool would otherwise disable its tests unnoticed."""

    def __init__(self, path):
        lines = path.read_text("utf-8").splitlines()
        self.path, self.unexpected = path, {}
        self.patterns = [re.compile(line) for line in lines if line and not line.startswith("#")]

    def pytest_runtest_logreport(self, report):
        if report.skipped and not hasattr(report, "wasxfail"):
            reason = report.longrepr[2].removeprefix("Skipped: ")
            if not any(pattern.search(reason) for pattern in self.patterns):
                self.unexpected[report.nodeid] = reason

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self, session):
        if self.unexpected and session.exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter):
        for test, reason in self.unexpected.items():
            terminalreporter.line(f"UNEXPECTED SKIP {test}: {reason} (install it, or add it to {self.path})", red=True)
