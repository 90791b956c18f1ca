"""`dsdp launch` with a real node and mock agents. `tests/http/test_agents.py` runs the real agents."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from reference_nodes._local.pid_file import hold_pid_file
from reference_nodes.cli._agents import AGENTS
from reference_nodes.cli._url_files import stored_admin_url
from reference_nodes.cli.main import main
from reference_nodes.control._options import FILE
from reference_nodes.http import _generation
from reference_nodes.paths import node_dir
from tests.support.http_node import run_http_node, write_tool_model

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the mock agents are POSIX scripts")

KEY = "s3cret"
MOCK_AGENT = f"""#!{sys.executable}
import json, os, signal, sys
print(json.dumps({{"arguments": sys.argv[1:], "environment": dict(os.environ)}}))
if "interrupt" in sys.argv:
    os.kill(os.getppid(), signal.SIGINT)
sys.exit(7)
"""


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    folder = tmp_path_factory.mktemp("launch")
    with run_http_node(folder, str(write_tool_model(folder / "parrot", ["Hello"])), api_key=KEY) as (_, node, server):
        yield server, node.hello.models[0].max_context


@pytest.fixture(autouse=True)
def directory(served, tmp_path, monkeypatch):
    for name in AGENTS:
        (tmp_path / name).write_text(MOCK_AGENT)
        (tmp_path / name).chmod(0o755)
    for name, value in (
        ("PATH", tmp_path),
        ("HOME", tmp_path / "user"),
        ("DSDP_HOME", tmp_path),
        ("DSDP_API_KEY", KEY),
    ):
        monkeypatch.setenv(name, str(value))
    (found := node_dir(tmp_path)).mkdir(parents=True)
    with hold_pid_file(found), stored_admin_url(found, served[0].page):
        yield found


def changes(output):
    """Return a mock agent's arguments, and the variables that it did not inherit."""
    seen = json.loads(output)
    return seen["arguments"], dict(seen["environment"].items() - os.environ.items())


@pytest.mark.parametrize("agent", AGENTS)
def test_agent_gets_the_settings_of_the_node(agent, served, directory, tmp_path, capfd, monkeypatch):
    server, context = served
    monkeypatch.setenv("DSDP_API_KEY", "of-another-node")
    (directory / FILE).write_text(f'api-key = "{KEY}"')
    assert main(["launch", agent, "-m", "parrot:latest", "--", "--print", "a b"]) == 7
    output, warnings = capfd.readouterr()
    arguments, environment = changes(output)
    settings = str([arguments, environment, *map(Path.read_text, tmp_path.glob("launch/*"))])
    assert all(str(value) in settings for value in (server.address, "parrot", context, KEY))
    assert arguments[-2:] == ["--print", "a b"] and "--" not in arguments
    assert KEY not in str(arguments) and server.page_key not in settings
    assert "--max-context" in warnings and not (tmp_path / "user").exists()


@pytest.mark.parametrize("agent", AGENTS)
def test_printed_command_is_the_launch_without_the_key(agent, capfd):
    assert main(["launch", agent]) == 7
    arguments, environment = changes(capfd.readouterr().out)
    assert main(["launch", agent, "--print"]) == 0
    printed = capfd.readouterr().out
    assert KEY not in printed
    shell = subprocess.run(printed.replace("YOUR_API_KEY", KEY), shell=True, capture_output=True, check=False)
    assert changes(shell.stdout)[0] == arguments and changes(shell.stdout)[1].items() >= environment.items()
    assert main(["launch", agent, "--json"]) == 0
    assert json.loads(capfd.readouterr().out)["command"] == [agent, *arguments]


def test_ctrl_c_is_left_to_the_agent():
    assert main(["launch", "codex", "--", "interrupt"]) == 7


def test_requests_bypass_the_proxy(capfd, monkeypatch):
    monkeypatch.setenv("http_proxy", "http://proxy.invalid")
    monkeypatch.setenv("no_proxy", "intranet")
    assert main(["launch", "codex"]) == 7
    assert changes(capfd.readouterr().out)[1]["no_proxy"] == "intranet,127.0.0.1"


def test_errors_name_the_remedy(tmp_path, capfd, monkeypatch):
    def error_of(*words):
        assert main(["launch", *words]) == 1
        return capfd.readouterr().err

    (tmp_path / "qwen").unlink()
    assert "@qwen-code/qwen-code" in error_of("qwen")
    assert "dsdp up" in error_of("claude", "--name", "other")
    assert "parrot" in error_of("claude", "--model", "absent")
    monkeypatch.setattr(_generation, "QUIET_SECONDS", 0)  # The error then follows keep-alives.
    assert "parrot" in error_of("claude", "--model", "absent")
    monkeypatch.delenv("DSDP_API_KEY")
    assert "DSDP_API_KEY" in error_of("claude")
