"""The pytest options that `.ci/run` depends on."""

import json
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support import balancing, durations
from tests.support.releases import ROOT

pytest_plugins = ["pytester"]
PLUGINS = ("-p", "tests.support.ci_options", "-p", "no:trio", "-p", "no:hypothesispytest")
CASES = "import pytest\n@pytest.mark.parametrize('n', range(12))\ndef test_n(n): pass"


def write_durations(root, content):
    (root / "tests").mkdir()
    (root / durations.PATH).write_text(json.dumps(content))


class Item(SimpleNamespace):
    __hash__ = object.__hash__

    def get_closest_marker(self, name):
        return name == "slow"


def test_slices_are_disjoint_and_cover_all_tests(pytester):
    pytester.makepyfile(test_long=CASES, test_deselected=CASES)
    cases = {f"test_n[{n}]": 50 for n in range(12)}
    write_durations(pytester.path, {"test_long.py": cases, "test_deselected.py": dict.fromkeys(cases, 900)})

    def names(option):
        run = pytester.inline_run(*PLUGINS, "--random-order", "-k", "test_long", "--slice", option)
        return [report.head_line for report in run.listoutcomes()[0]]

    slices = [names(f"{index}/3") for index in (1, 2, 3)]
    assert [len(each) for each in slices] == [4, 4, 4]
    assert set().union(*slices) == set(cases)
    assert pytester.inline_run(*PLUGINS, "--slice", "1/0").ret == pytest.ExitCode.USAGE_ERROR


@given(st.lists(st.lists(st.sampled_from([0.1, 2, 30, 400]), min_size=1), max_size=20), st.integers(1, 10))
def test_slices_are_balanced_and_keep_short_files_together(files, count):
    recorded = {f"f{n}": {f"t{k}": each for k, each in enumerate(times)} for n, times in enumerate(files)}
    items = [Item(nodeid=f"{f}::{t}", file=f, seconds=s) for f, tests in recorded.items() for t, s in tests.items()]
    groups = balancing.make_groups(items, recorded)
    slices = [balancing.take_slice(groups, set(items), index, count) for index in range(count)]
    assert sorted(item.nodeid for each in slices for item in each) == sorted(item.nodeid for item in items)
    share = pytest.approx(sum(map(sum, files)) / count, abs=max([balancing.MAX_GROUP_S, *map(max, files)]) + 0.01)
    assert [sum(item.seconds for item in each) for each in slices] == [share] * count
    for file, tests in recorded.items():
        if sum(tests.values()) < balancing.MAX_GROUP_S:
            assert sum(any(item.file == file for item in each) for each in slices) == 1


@pytest.mark.slow
def test_workers_share_a_long_file_and_start_with_it(pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    pytester.makepyfile(test_brief=CASES, test_long=CASES)
    write_durations(pytester.path, {"test_long.py": {f"test_n[{n}]": 20 for n in range(12)}})
    run = pytester.inline_run(*PLUGINS, "-n2", "--dist=loadgroup", "--no-loadscope-reorder")
    files = {"gw0": [], "gw1": []}
    for report in run.listoutcomes()[0]:
        files[report.worker_id].append(report.fspath)
    assert sorted(files.values()) == [["test_long.py"] * 6, ["test_long.py"] * 6 + ["test_brief.py"] * 12]


RECORDED_TESTS = """
import os, pytest
def test_new(): pass
def test_quick_now(): pass
@pytest.mark.slow
@pytest.mark.parametrize("n", range(3))
def test_quick_cases(n): pass
def test_failed(): assert False
def test_skipped(): pytest.skip()
def test_interrupted():
    os.link("tests/durations.json", "before_exit.json")
    pytest.exit("stop")
"""
FIXED_DURATIONS = """
def pytest_runtest_makereport(item, call):
    call.duration = 0.1 if "quick" in item.name else 2
"""


def test_interrupted_run_merges_only_passed_tests(pytester):
    pytester.makeini("[pytest]\nmarkers = slow")
    pytester.makeconftest(FIXED_DURATIONS)
    pytester.makepyfile(test_a=RECORDED_TESTS, test_other=CASES)
    kept, other = {"test_failed": 9, "test_interrupted": 9}, {"test_other.py": {"test_n[1]": 9}}
    stale = {"test_quick_now": 9, "test_quick_cases[1]": 9, "test_deleted": 9}
    write_durations(pytester.path, {"test_a.py": kept | stale, "test_deleted.py": kept, **other})
    pytester.inline_run(*PLUGINS, "--record-durations", "test_a.py")
    measured = {"test_new": 6, "test_quick_cases[0]": 0.3}
    assert durations.load(pytester.path) == {"test_a.py": kept | measured, **other}
    assert json.loads((pytester.path / "before_exit.json").read_text())["test_a.py"]["test_new"] == 6


@pytest.mark.parametrize(
    ("name", "is_slow", "seconds"),
    [
        ("long[a]", False, 0.2),
        ("long[new]", True, 20),
        ("long[new]", False, durations.DEFAULT_TEST_S),
        ("new[a]", True, durations.SLOW_CASE_S),
        ("new", True, durations.SLOW_TEST_S),
    ],
)
def test_estimates(name, is_slow, seconds):
    recorded = {"file": {"long[a]": 0.2, "long[b]": 20, "long[c]": 90}}
    assert durations.estimate(recorded, f"file::{name}", is_slow) == seconds


@pytest.mark.parametrize(
    ("source", "code"),
    [
        ("def test_a(): pytest.skip('needs a GPU')", 0),
        ("@pytest.mark.xfail\ndef test_a(): assert False", 0),
        ("def test_a(): pytest.skip('needs Chromium')", 1),
        ("pytest.importorskip('no_such_package')", 1),
    ],
)
def test_only_listed_skips_pass(pytester, source, code):
    pytester.makepyfile(f"import pytest\n{source}")
    listed = pytester.makefile(".txt", "# Chromium\n\nGPU$")
    result = pytester.runpytest_inprocess(*PLUGINS, "--expected-skips", str(listed))
    assert result.ret == code and ("UNEXPECTED SKIP" in result.stdout.str()) == bool(code)
