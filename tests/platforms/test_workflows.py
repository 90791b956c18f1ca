"""Static checks of the GitHub Actions workflows (see setup/actionlint.sh)."""

from __future__ import annotations

import re
import subprocess

import pytest

from tests.platforms.locations import PLATFORMS, ROOT

pytestmark = pytest.mark.platforms


def test_workflows_are_valid_and_name_existing_tests() -> None:
    workflows = sorted((ROOT / ".github" / "workflows").glob("*.yml"))
    assert workflows
    done = subprocess.run([PLATFORMS / "actionlint" / "bin" / "actionlint", *workflows], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    named = {name for each in workflows for name in re.findall(r"tests/[\w/.]+", each.read_text("utf-8"))}
    assert [name for name in named if not (ROOT / name).exists()] == []
