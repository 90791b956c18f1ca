"""Minimal runs of the dsdplab commands that no other test covers."""

from __future__ import annotations

import json
import shlex

import pytest

from dsdplab.bench.chromium import find_chromium
from reference_nodes.cli.main import main

NO_BROWSER = pytest.mark.skipif(find_chromium() is None, reason="there is no Chromium: see .ci/install")


@pytest.mark.parametrize(
    "line",
    [
        "sim list",
        "sim keys window",
        "sim chart normal",
        "sim explore --faults 0 --json",
        pytest.param("bench page --words 5 --repeat 1 --json", marks=[pytest.mark.slow, NO_BROWSER]),
        pytest.param("bench commit --repeat 1 --model tm-1:v=512,s=7 --json", marks=pytest.mark.slow),
        pytest.param("bench failover --commit solo --runs 1 --model tm-1@20,0,0 --json", marks=pytest.mark.slow),
        pytest.param("bench failover --runs 1 --model tm-1:v=512,s=7 --json", marks=pytest.mark.slow),
        pytest.param(
            "bench takeover --runs 1 --model tm-1@14,2,0.5 --context 200 --commit solo --json", marks=pytest.mark.slow
        ),
    ],
)
def test_minimal_command_run_succeeds(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(shlex.split(line)) == 0
    output = capsys.readouterr().out
    assert json.loads(output) if "--json" in line else len(output) > 100
