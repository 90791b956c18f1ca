"""Measured test durations, and estimates for tests that have none.

The file maps each test file to its tests' seconds, including setup and teardown. To keep it small, a quick test has
no entry if its estimate is quick too.
"""

import json
import os
from statistics import median_low

PATH = "tests/durations.json"
QUICK_S = 1.0
DEFAULT_TEST_S = 0.1
SLOW_CASE_S = 3.0
SLOW_TEST_S = 15.0


def load(root):
    path = root / PATH
    return json.loads(path.read_text("utf-8")) if path.exists() else {}


def estimate(durations, nodeid, is_slow):
    """Return a test's recorded seconds, or else those of its other cases, or else a typical value."""
    file, _, name = nodeid.partition("::")
    recorded, function = durations.get(file, {}), _function(name)
    if name in recorded:
        return recorded[name]
    if not is_slow:
        return DEFAULT_TEST_S
    if cases := [seconds for other, seconds in recorded.items() if _function(other) == function]:
        return median_low(cases)
    return SLOW_TEST_S if name == function else SLOW_CASE_S


def _function(name):
    return name.partition("[")[0]


class Recorder:
    """A plugin that saves each passed test's duration at once, so that even a killed run keeps its results."""

    def __init__(self, root):
        self.root = root
        self.durations = load(root)
        self.passed_phases = {}

    def pytest_runtest_logreport(self, report):
        phases = self.passed_phases.setdefault(report.nodeid, {})
        if report.passed:
            phases[report.when] = report.duration
        if phases.keys() == {"setup", "call", "teardown"}:
            self.record(report.nodeid, sum(phases.values()), "slow" in report.keywords)

    def record(self, nodeid, seconds, is_slow):
        file, _, name = nodeid.partition("::")
        recorded = self.durations.setdefault(file, {})
        previous = recorded.pop(name, None)
        if seconds >= QUICK_S:
            recorded[name] = round(seconds)
        elif estimate(self.durations, nodeid, is_slow) >= QUICK_S:
            recorded[name] = max(round(seconds, 1), 0.1)
        elif previous is None:
            return
        self._save()

    def pytest_sessionfinish(self):
        """Drop deleted tests. This reads the sources, because a partial run does not collect every test."""
        for file, recorded in self.durations.items():
            path = self.root / file
            source = path.read_text("utf-8") if path.exists() else ""
            for name in list(recorded):
                if _function(name).rpartition("::")[2] not in source:
                    del recorded[name]
        self._save()

    def _save(self):
        content = {file: recorded for file, recorded in self.durations.items() if recorded}
        temporary = self.root / f"{PATH}.{os.getpid()}"
        temporary.write_text(json.dumps(content, indent=1, sort_keys=True) + "\n", "utf-8")
        temporary.replace(self.root / PATH)
