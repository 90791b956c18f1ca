"""Fixtures for the LAN tests. Reports once if network namespaces are unavailable, and why."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lan.lan import available_networks, why_no_namespaces
from tests.lan.namespaces import open_namespaces
from tests.lan.terminals import Machines


def pytest_report_header(config: pytest.Config) -> str:
    return f"lan tests: {why()}"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if why_no_namespaces():
        terminalreporter.write_line(f"lan tests: {why()}")


def why() -> str:
    if fault := why_no_namespaces():
        return f"on loopback through a fault proxy only, since network namespaces cannot be used here: {fault}"
    return f"on {' and '.join(available_networks())}"


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    """Two machines with a fresh install."""
    with open_namespaces(("one", "two"), None) as lan, contextlib.ExitStack() as stack:
        yield Machines(lan, tmp_path, stack)
