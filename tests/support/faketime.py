"""Move the wall clock of child processes with libfaketime."""

import glob
import os

import pytest

LIBRARIES = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
needs_faketime = pytest.mark.skipif(not LIBRARIES, reason="needs libfaketime")
RELATIVE_SLEEP = "import select, time\ntime.sleep = lambda seconds: select.select([], [], [], seconds)\n"
"""Python sleeps until a monotonic deadline, which libfaketime 0.9.10 makes invalid, so that `time.sleep` raises."""


def use_faketime(monkeypatch, clock):
    """Make new processes read their wall clock's offset from the file ``clock``. Monotonic time stays real."""
    site = clock.with_name("faketime-site")
    site.mkdir()
    (site / "sitecustomize.py").write_text(RELATIVE_SLEEP)
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
    monkeypatch.setenv("LD_PRELOAD", LIBRARIES[0])
    monkeypatch.setenv("FAKETIME_TIMESTAMP_FILE", str(clock))
    monkeypatch.setenv("FAKETIME_FORCE_MONOTONIC_FIX", "0")
    monkeypatch.setenv("FAKETIME_DONT_FAKE_MONOTONIC", "1")
    monkeypatch.setenv("NO_FAKE_STAT", "1")
