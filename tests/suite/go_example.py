"""The Go example and its toolchain."""

from __future__ import annotations

import re
import shutil
import subprocess

import pytest

from tests.support.example_adapters import ROOT

EXAMPLE = ROOT / "conformance" / "examples" / "go"


def go_version() -> tuple[int, int]:
    """Return the installed Go version, or (0, 0)."""
    if shutil.which("go") is None:
        return 0, 0
    output = subprocess.run(["go", "version"], capture_output=True, text=True, check=True).stdout
    found = re.search(r"go(\d+)\.(\d+)", output)
    return (int(found[1]), int(found[2])) if found else (0, 0)


needs_go = pytest.mark.skipif(go_version() < (1, 19), reason="there is no Go 1.19 or later here")
