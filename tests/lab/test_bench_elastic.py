"""`dsdp bench elastic`: its calculations, its errors and one short run."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from dsdplab.bench._elastic import User, elastic_text, recovery_time, time_per_token
from dsdplab.bench._private_dns import run_inside
from dsdplab.bench.failover import Run
from dsdproto.errors import NodeError
from reference_nodes.cli.main import main
from tests.support.simulated_cluster import contract

LINUX = pytest.mark.skipif(sys.platform != "linux", reason="namespaces are of Linux")


def test_users_weigh_equally_and_first_token_wait_is_excluded() -> None:
    fast = User(0, 9, [(contract(), Run("", 0, times=times)) for times in ([0, 0.1, 0.2, 0.3], [2, 2.1])])
    slow = User(0, 9, [(contract(), Run("", 0, times=[0, 0.5]))])
    assert (time_per_token([fast, slow], 0, 3), time_per_token([fast, slow], 3, 9)) == (300, None)


@pytest.mark.parametrize(
    ("token_times", "expected"), [((9, 5, 9, 5, 5), 3), ((5, 5), 0), ((5, None, 5), 2), ((9, 5, 9), None), ((), None)]
)
def test_recovery_needs_a_stable_time_per_token(token_times: tuple[float | None, ...], expected: float | None) -> None:
    assert recovery_time(list(enumerate(token_times, 1)), 5) == expected


@LINUX
def test_missing_prerequisites_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("shutil.which", lambda name, path: None if name == "dnsmasq" else name)
    assert main(["bench", "elastic"]) == 1
    assert "apt-get install dnsmasq" in capsys.readouterr().err
    monkeypatch.setattr("shutil.which", lambda name, path: name)
    (tmp_path / "unshare").write_text("#!/bin/sh\necho 'unshare: Operation not permitted' >&2\nexit 1\n")
    (tmp_path / "unshare").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert main(["bench", "elastic"]) == 1
    assert "namespaces for its DNS server: unshare: Operation not permitted" in capsys.readouterr().err


@pytest.mark.slow
def test_verifiers_come_and_go_under_running_streams(capfd: pytest.CaptureFixture[str]) -> None:
    try:
        run_inside(["true"])
    except NodeError as error:
        pytest.skip(error.text)
    resolver = Path("/etc/resolv.conf").read_bytes()
    short = ["--users", "2", "--max-tokens", "4000", "--quiet", "4", "--high", "36", "--after", "24"]
    assert main(["bench", "elastic", "--json", *short]) == 0
    report = json.loads(capfd.readouterr().out)
    assert [report[key] for key in ("streams", "lost", "repeated", "changed", "failures")] == [8, 0, 0, 0, []]
    assert report["verifiers"]["most"] >= 2 and report["verifiers"]["drain_s"] and report["sessions_moved"] >= 1
    assert "0 lost, 0 repeated, 0 changed" in elastic_text(report)
    assert Path("/etc/resolv.conf").read_bytes() == resolver
