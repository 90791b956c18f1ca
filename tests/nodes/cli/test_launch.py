"""`dsdp launch` with a real node and mock agents. `tests/http/test_agents.py` runs the real agents."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys

import pytest

from reference_nodes.cli.agents import AGENTS, Connection
from reference_nodes.cli.main import main
from reference_nodes.cli.url_files import stored_admin_url
from reference_nodes.control.options import FILE
from reference_nodes.http.completion import endpoint
from reference_nodes.local.pid_file import hold_pid_file
from reference_nodes.paths import node_dir
from tests.support.http_node import run_http_node, write_tool_model

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the mock agents are POSIX scripts")

KEY = "s3cret"
MOCK_AGENT = f"""#!{sys.executable}
import json, os, signal, sys
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # Under nohup, it would inherit SIG_IGN.
named = [each for each in (*sys.argv, *os.environ.values()) if each.endswith(".json") and os.path.isfile(each)]
files = {{name: [open(name).read(), os.stat(name).st_mode & 0o777] for name in named}}
print(json.dumps({{"arguments": sys.argv[1:], "environment": dict(os.environ), "files": files}}), flush=True)
if "hang-up" in sys.argv:
    os.kill(os.getppid(), signal.SIGHUP)
    signal.pause()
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


def with_files_inline(seen):
    """Like `changes`, but replace each file's name with its text, less the key."""
    texts = {name: text.replace(f', "ANTHROPIC_AUTH_TOKEN": "{KEY}"', "") for name, (text, _) in seen["files"].items()}
    arguments, environment = changes(json.dumps(seen))
    return [texts.get(each, each) for each in arguments], {name: texts.get(x, x) for name, x in environment.items()}


@pytest.mark.parametrize("agent", AGENTS)
def test_agent_gets_the_settings_of_the_node(agent, served, directory, tmp_path, capfd, monkeypatch):
    server, context = served
    monkeypatch.setenv("DSDP_API_KEY", "of-another-node")
    (directory / FILE).write_text(f'api-key = "{KEY}"')
    assert main(["launch", agent, "-m", "parrot:latest", "--", "--print", "a b"]) == 7
    output, warnings = capfd.readouterr()
    arguments, environment = changes(output)
    settings = str([arguments, environment, json.loads(output)["files"]])
    assert all(str(value) in settings for value in (server.address, "parrot", context, KEY))
    assert arguments[-2:] == ["--print", "a b"] and "--" not in arguments
    assert KEY not in str(arguments) and server.page_key not in settings
    assert "--max-context" in warnings and not (tmp_path / "user").exists()
    assert "DSDP_API_KEY" not in json.loads(output)["environment"]


@pytest.mark.parametrize("ending", ["exit", "hang-up"])
@pytest.mark.parametrize("agent", AGENTS)
def test_no_file_with_the_key_is_public_or_outlives_the_agent(agent, ending, tmp_path, capfd):
    assert main(["launch", agent, "--", ending]) == (7 if ending == "exit" else 128 + signal.SIGHUP)
    assert all(mode == 0o600 for _, mode in json.loads(capfd.readouterr().out)["files"].values())
    assert not any(KEY in path.read_text() for path in tmp_path.glob("launch/**/*") if path.is_file())


def test_settings_are_in_the_layer_that_overrides_the_users(served, capfd):
    """`tests/http/test_agent_settings.py` shows that the real agents need these."""

    def launch(agent):
        main(["launch", agent])
        return json.loads(capfd.readouterr().out)

    def settings(seen):
        ((text, _),) = seen["files"].values()
        return json.loads(text)

    assert settings(launch("claude"))["env"]["ANTHROPIC_AUTH_TOKEN"] == KEY
    assert "--config=features.shell_snapshot=false" in launch("codex")["arguments"]
    config = json.loads(launch("opencode")["environment"]["OPENCODE_CONFIG_CONTENT"])
    assert config["agent"]["build"] == config["mode"]["build"] == {"model": "dsdp/parrot"}
    assert config["enabled_providers"] == ["dsdp"]
    assert [each["baseUrl"] for each in settings(launch("qwen"))["modelProviders"]["openai"]] == [
        f"{served[0].address}/v1"
    ]


def test_opencode_does_not_retry_its_npm_install(tmp_path):
    """Without a network, the retries delay its start by 70 s. The plugin restores them for the agent's commands."""
    launch = AGENTS["opencode"].configure(Connection("http://127.0.0.1:1", KEY, "parrot", 32768, False, tmp_path))
    (name,) = [each for each in launch.environment if each.lower() == "npm_config_fetch_retries"]
    (plugin,) = launch.files.values()
    assert launch.environment[name] == "0" and f"delete process.env.{name};" in plugin


def test_qwen_codes_system_settings_still_apply(tmp_path, capfd, monkeypatch):
    (path := tmp_path / "system.json").write_text('{"tools": {"exclude": ["a//b"]}, // policy\n"fastModel": "x"}')
    monkeypatch.setenv("QWEN_CODE_SYSTEM_SETTINGS_PATH", str(path))
    assert main(["launch", "qwen"]) == 7
    ((text, _),) = json.loads(capfd.readouterr().out)["files"].values()
    assert json.loads(text).items() >= {"tools": {"exclude": ["a//b"]}, "fastModel": ""}.items()
    path.write_text("[")
    assert main(["launch", "qwen"]) == 1 and str(path) in capfd.readouterr().err


@pytest.mark.parametrize("agent", AGENTS)
def test_printed_command_is_the_launch_without_the_key(agent, capfd):
    assert main(["launch", agent]) == 7
    launched = json.loads(capfd.readouterr().out)
    assert main(["launch", agent, "--print"]) == 0
    printed = capfd.readouterr().out
    assert KEY not in printed
    shell = subprocess.run(printed.replace("YOUR_API_KEY", KEY), shell=True, capture_output=True, check=False)
    typed = json.loads(shell.stdout)
    (arguments, environment), expected = with_files_inline(typed), with_files_inline(launched)
    assert arguments == expected[0] and environment.items() >= expected[1].items()
    assert main(["launch", agent, "--json"]) == 0
    assert json.loads(capfd.readouterr().out)["command"] == [agent, *typed["arguments"]]


def test_ctrl_c_is_left_to_the_agent():
    assert main(["launch", "codex", "--", "interrupt"]) == 7


def test_requests_bypass_the_proxy(capfd, monkeypatch):
    monkeypatch.setenv("http_proxy", "http://proxy.invalid")
    monkeypatch.setenv("no_proxy", "intranet")
    assert main(["launch", "codex"]) == 7
    assert changes(capfd.readouterr().out)[1]["no_proxy"] == "intranet,127.0.0.1"


def test_without_an_agent_it_lists_them(tmp_path, capfd):
    (tmp_path / "qwen").unlink()
    assert main(["launch"]) == 0
    rows = {line.split()[2]: line for line in capfd.readouterr().out.splitlines() if line.startswith("dsdp launch")}
    assert rows.keys() == AGENTS.keys() and max(map(len, rows.values())) <= 80
    assert rows["claude"].endswith("yes") and "@qwen-code/qwen-code" in rows["qwen"]


def test_errors_name_the_remedy(tmp_path, capfd, monkeypatch):
    def error_of(*words):
        assert main(["launch", *words]) == 1
        return capfd.readouterr().err

    (tmp_path / "qwen").unlink()
    assert "@qwen-code/qwen-code" in error_of("qwen")
    assert "dsdp up" in error_of("claude", "--name", "other")
    assert "parrot" in error_of("claude", "--model", "absent")
    monkeypatch.setattr(endpoint, "QUIET_SECONDS", 0)  # The error then follows keep-alives.
    assert "parrot" in error_of("claude", "--model", "absent")
    monkeypatch.delenv("DSDP_API_KEY")
    assert "DSDP_API_KEY" in error_of("claude")
