"""The Node.js example and its toolchain."""

from __future__ import annotations

import re
import shutil
import subprocess

import pytest

from tests.support.example_adapters import ROOT

EXAMPLE = ROOT / "conformance" / "examples" / "node"


def node_version() -> int:
    """Major version of the Node.js that is installed; 0: none."""
    if shutil.which("node") is None:
        return 0
    output = subprocess.run(["node", "--version"], capture_output=True, text=True, check=True).stdout
    found = re.match(r"v(\d+)\.", output)
    return int(found.group(1)) if found else 0


needs_node = pytest.mark.skipif(node_version() < 26, reason="there is no Node.js 26 or later here")
