"""The pytest options that `.ci/run` depends on."""

import pytest

pytest_plugins = ["pytester"]
PLUGINS = ("-p", "tests.support.ci_options", "-p", "no:trio", "-p", "no:hypothesispytest")


def test_slices_are_disjoint_and_cover_all_tests(pytester):
    pytester.makepyfile("import pytest\n@pytest.mark.parametrize('n', range(30))\ndef test_n(n): pass")

    def names(option):
        return [report.nodeid for report in pytester.inline_run(*PLUGINS, "--slice", option).listoutcomes()[0]]

    slices = [names(f"{index}/3") for index in (1, 2, 3)]
    assert all(slices) and sorted(name for each in slices for name in each) == sorted(names("0/1"))
    assert pytester.inline_run(*PLUGINS, "--slice", "1/0").ret == pytest.ExitCode.USAGE_ERROR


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
