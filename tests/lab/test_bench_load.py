"""A small `dsdp bench load` run: excess sessions wait, none is preempted, and all complete."""

from __future__ import annotations

import json

import pytest

from reference_nodes.cli.main import main as dsdp

pytestmark = pytest.mark.slow


def test_more_sessions_than_fit(capsys: pytest.CaptureFixture[str]) -> None:
    sizes = ("--prompt-tokens", "96", "-n", "32", "--sessions", "4,12,20")
    assert dsdp(["bench", "load", "--model", "tm-1:v=512,s=7", *sizes, "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["cache_tokens"] == 8 * (96 + 32 + 64)
    assert [run["sessions"] for run in report["runs"]] == [4, 12, 20]
    assert all(run["displaced"] == 0 for run in report["runs"])
    assert max(run["throughput_over_peak"] for run in report["runs"]) == 1.0


def test_a_long_prompt_beside_chats(capsys: pytest.CaptureFixture[str]) -> None:
    sizes = ("--prompt-tokens", "32", "-n", "8", "--sessions", "1", "--long-prompt", "3000")
    assert dsdp(["bench", "load", "--model", "tm-1:v=512,s=7", *sizes, "--json"]) == 0
    beside = json.loads(capsys.readouterr().out)["beside"]
    assert (beside["prompt_tokens"], beside["chats"]) == (3000, 8)
    assert beside["longest_gap_s"] > 0 and beside["longest_gap_before_s"] > 0 and beside["first_token_s"] > 0
