"""A pytest plugin that records durations, balances workers and slices, and fails on unexpected skips."""

import re
from pathlib import Path

import pytest

from tests.support import balancing, durations

DURATIONS = pytest.StashKey[dict]()
GROUPS = pytest.StashKey[list]()


def pytest_addoption(parser):
    parser.addoption("--slice", metavar="K/N", help="run only slice K (modulo N) of N slices of similar duration")
    parser.addoption("--record-durations", action="store_true", help=f"update {durations.PATH} as tests pass")
    parser.addoption("--expected-skips", metavar="FILE", help="fail if a skip's reason matches no regex in FILE")


def pytest_configure(config):
    worker = getattr(config, "workerinput", None)
    config.stash[DURATIONS] = worker["durations"] if worker else durations.load(config.rootpath)
    if option := config.getoption("slice"):
        config.pluginmanager.register(Slice(option))
    if config.getoption("record_durations") and not worker:
        config.pluginmanager.register(durations.Recorder(config.rootpath))
    if path := config.getoption("expected_skips"):
        config.pluginmanager.register(SkipCheck(Path(path)))


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node):
    """A worker that replaces a crashed one must compute the same groups, although the file may have changed."""
    node.workerinput["durations"] = node.config.stash[DURATIONS]


@pytest.hookimpl(tryfirst=True)  # After tests/conftest.py adds markers, and before `--random-order` shuffles.
def pytest_collection_modifyitems(config, items):
    groups = config.stash[GROUPS] = balancing.make_groups(items, config.stash[DURATIONS])
    if hasattr(config, "workerinput"):
        items.clear()
        for group in balancing.longest_first(groups):
            for item in group.tests:
                item.add_marker(pytest.mark.xdist_group(group.name))
                items.append(item)


class Slice:
    """Deselects the other slices of the tests that `-m` and `-k` have left."""

    def __init__(self, option):
        if not (match := re.fullmatch(r"(\d+)/([1-9]\d*)", option)):
            raise pytest.UsageError(f"--slice {option}: expected K/N, such as 3/10")
        self.index, self.count = map(int, match.groups())

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config, items):
        taken = balancing.take_slice(config.stash[GROUPS], set(items), self.index % self.count, self.count)
        config.hook.pytest_deselected(items=[item for item in items if item not in taken])
        items[:] = [item for item in items if item in taken]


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
