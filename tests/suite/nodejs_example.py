"""The Node.js example and its toolchain."""

from __future__ import annotations

import re
import shutil
import subprocess

import pytest

from tests.support.example_adapters import ROOT

EXAMPLE = ROOT / "conformance" / "examples" / "node"


def node_version() -> tuple[int, ...]:
    """Major and minor version of the installed Node.js, or an empty tuple if there is none."""
    if shutil.which("node") is None:
        return ()
    output = subprocess.run(["node", "--version"], capture_output=True, text=True, check=True).stdout
    return tuple(map(int, re.findall(r"\d+", output)[:2]))


needs_node = pytest.mark.skipif(node_version() < (20, 12), reason="there is no Node.js 20.12 or later here")
