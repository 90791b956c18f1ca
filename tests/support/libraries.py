"""Build programs against the Go and JavaScript libraries, outside the checkout."""

import json
import shutil
import subprocess

import pytest

from tests.support.printed_commands import BLOCK, ROOT

EXAMPLES = ROOT / "conformance" / "examples"
needs_toolchains = pytest.mark.skipif(not (shutil.which("go") and shutil.which("node")), reason="needs Go and Node.js")


def readme_programs(language):
    return [block for _, block in BLOCK.findall((EXAMPLES / language / "README.md").read_text("utf-8"))]


def build(language, source, folder):
    """Install the library in ``folder``, and return the command for a program that imports it."""
    if language == "node":
        shutil.copytree(EXAMPLES / "node", folder / "node_modules" / "dsdp", dirs_exist_ok=True)
        (folder / "main.mjs").write_text(source, "utf-8")
        return ["node", "main.mjs"]
    library = f"example.org/dsdp v0.0.0\nreplace example.org/dsdp => {json.dumps(str(EXAMPLES / 'go'))}"
    (folder / "go.mod").write_text(f"module program\ngo 1.19\nrequire {library}\n", "utf-8")
    (folder / "main.go").write_text(source, "utf-8")
    subprocess.run(["go", "build"], cwd=folder, check=True)
    return ["./program"]
