"""Build and run programs against the Go and JavaScript libraries, outside the checkout."""

import json
import os
import shutil
import subprocess
from contextlib import ExitStack

import pytest

from tests.lan.terminals import Terminal
from tests.support.live_nodes import TARGET, vocabulary
from tests.support.ports import free_ports
from tests.support.printed_commands import BLOCK, ROOT
from tests.support.processes import DSDP

EXAMPLES = ROOT / "conformance" / "examples"
LANGUAGES = ("node", "go")
TOKEN = r"dsdp-join-[\w-]+"
needs_toolchains = pytest.mark.skipif(not (shutil.which("go") and shutil.which("node")), reason="needs Go and Node.js")


def readme_programs(language):
    return [block for _, block in BLOCK.findall((EXAMPLES / language / "README.md").read_text("utf-8"))]


def program_source(language, name):
    suffix = "mjs" if language == "node" else "go"
    return (ROOT / "tests" / "suite" / "library_programs" / f"{name}.{suffix}").read_text("utf-8")


def build(language, source, folder, go_overlay=None):
    """Install the library in ``folder``, and return the command for a program that imports it.

    ``go_overlay`` is the source of an additional file for the Go package ``node``.
    """
    if language == "node":
        package = folder / "node_modules" / "dsdp"
        package.mkdir(parents=True, exist_ok=True)
        for name in ("package.json", *json.loads((EXAMPLES / "node" / "package.json").read_bytes())["files"]):
            shutil.copy(EXAMPLES / "node" / name, package)
        (folder / "main.mjs").write_text(source, "utf-8")
        return ["node", "main.mjs"]
    library = f"example.org/dsdp v0.0.0\nreplace example.org/dsdp => {json.dumps(str(EXAMPLES / 'go'))}"
    (folder / "go.mod").write_text(f"module program\ngo 1.19\nrequire {library}\n", "utf-8")
    (folder / "main.go").write_text(source, "utf-8")
    flags = []
    if go_overlay:
        (folder / "overlay").write_text(go_overlay, "utf-8")
        files = {str(EXAMPLES / "go" / "node" / "overlay.go"): str(folder / "overlay")}
        (folder / "overlay.json").write_text(json.dumps({"Replace": files}), "utf-8")
        flags = ["-overlay=overlay.json"]
    subprocess.run(["go", "build", *flags], cwd=folder, check=True)
    return ["./program"]


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a process in a directory that has the test model's tokenizer.json."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
    entries = {str(token): token for token in range(vocabulary()[0])}
    (tmp_path / "tokenizer.json").write_text(json.dumps({"model": {"vocab": entries}}), "utf-8")
    with ExitStack() as stack:

        def start(*command, home="home"):
            if command[0] == "dsdp":
                network = () if command[1] in ("init", "token", "join") else ("--interface=127.0.0.1", "--no-mdns")
                command = (*DSDP, *command[1:], *network, "--json")
            environment = {"DSDP_HOME": str(tmp_path / home)}
            terminal = Terminal(command, environment, " ".join(command))
            stack.callback(terminal.close)
            return terminal

        yield start


def start_cluster(start, *arguments, home="home"):
    """Return a running `dsdp up`, its port and its join token if it is the first machine."""
    port, _, _ = free_ports(3)
    options = (f"--model={TARGET}", "--roles=leader,verifier", f"--port={port}", "--no-http")
    node = start("dsdp", "up", *arguments, *options, home=home)
    node.wait_for_output('"ready"')
    return node, port, node.wait_for_output(TOKEN) if home == "home" else None
