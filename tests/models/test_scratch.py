"""Scratch files are cleaned up after the work ends or its process is killed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from dsdpmodels.files.scratch import scratch
from tests.support.processes import spawn

HOLD_SCRATCH_SCRIPT = """
import sys
from pathlib import Path
from dsdpmodels.files.scratch import scratch
with scratch(Path(sys.argv[1])) as work:
    (work / "half").write_text("x")
    print("here", flush=True)
    sys.stdin.read()
"""


def test_folder_is_removed_on_context_exit(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError), scratch(tmp_path / "new") as work:
        (work / "file").write_text("x")
        raise RuntimeError
    assert list((tmp_path / "new").iterdir()) == []


def test_cleanup_removes_only_abandoned_folders(tmp_path: Path) -> None:
    command = [sys.executable, "-c", HOLD_SCRATCH_SCRIPT, str(tmp_path)]
    with spawn(command, stdin=subprocess.PIPE) as survivor:
        with spawn(command, stdin=subprocess.PIPE) as killed:
            assert survivor.stdout.readline() == killed.stdout.readline() == b"here\n"
        assert len(list(tmp_path.glob("*/half"))) == 2
        with scratch(tmp_path):
            assert len(list(tmp_path.glob("*/half"))) == 1
        survivor.communicate(b"")
    assert list(tmp_path.iterdir()) == []


def test_leftovers_of_the_first_version_go_after_a_day(tmp_path: Path) -> None:
    for name, age in ((".pull-old", 2), (".convert-old", 2), (".pull-new", 0)):
        (tmp_path / name).mkdir()
        if age:
            os.utime(tmp_path / name, (0, 0))
    with scratch(tmp_path):
        pass
    assert [path.name for path in tmp_path.iterdir()] == [".pull-new"]
