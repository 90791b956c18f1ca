"""``dsdp launch``: start a coding agent that uses this machine's node."""

from __future__ import annotations

import argparse
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from dsdpmodels.files._text import read_text
from dsdproto.errors import NodeError
from reference_nodes.cli.agents import AGENTS, QWEN_SETTINGS_VARIABLE, Connection, Launch
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_node, home_of
from reference_nodes.cli.output import table
from reference_nodes.display.progress import say
from reference_nodes.local.terminal_output import echo
from reference_nodes.paths import replace_file

MIN_CONTEXT_TOKENS = 32768
KEY_PLACEHOLDER = "YOUR_API_KEY"
QWEN_SYSTEM_FOLDERS = {"darwin": "/Library/Application Support/QwenCode", "win32": r"C:\ProgramData\qwen-code"}
DESCRIPTION = (
    "Start {} with the URL, model, context length and timeouts for this machine's node. The agent's configuration "
    "files are not changed. Arguments after -- go to the agent."
)


def add(parsers: Any) -> None:
    examples = "dsdp launch claude\ndsdp launch codex --print"
    parser = add_command(parsers, "launch", run, COMMANDS["launch"], DESCRIPTION.format("a coding agent"), examples)
    agents = parser.add_subparsers(dest="agent", metavar="AGENT", help="the agent to start (default: list them)")
    for name, agent in AGENTS.items():
        command = add_command(agents, name, run, agent.title, DESCRIPTION.format(agent.title), f"dsdp launch {name}")
        command.add_argument("arguments", nargs="*", metavar="ARGUMENT", help="arguments for the agent, after --")
        command.add_argument("-m", "--model", help="the model to use (default: the cluster's default model)")
        command.add_argument("--print", action="store_true", help="print a shell command instead of running it")
        add_json(command, "like --print, but as JSON")
        add_node(command)


def run(args: argparse.Namespace) -> int:
    from reference_nodes.cli.agent_connection import NO_KEY, connect

    if args.agent is None:
        _list_agents()
        return 0
    agent = AGENTS[args.agent]
    prints = args.print or args.json
    executable = args.agent if prints else shutil.which(args.agent)
    if executable is None:
        advice = f"Install {agent.title}, for example from the npm package {agent.npm_package}."
        raise NodeError(f"{args.agent} is not on PATH.", advice)
    node = connect(home_of(args), args.name, args.model)
    if node.context_tokens < MIN_CONTEXT_TOKENS:
        say(
            f"warning: {node.model} has a context of {node.context_tokens:,} tokens, and agents need about "
            f"{MIN_CONTEXT_TOKENS:,}. Choose another model with --model, or raise the node's --max-context if "
            f"`dsdp show {node.model}` reports a longer context"
        )
    if not prints:
        return start_agent(args.agent, executable, node, args.arguments)
    launch = _prepare(args.agent, node if node.api_key == NO_KEY else replace(node, api_key=KEY_PLACEHOLDER))
    command = [executable, *launch.arguments, *args.arguments]
    if args.json:
        print(json.dumps({"environment": launch.environment, "command": command}))
    else:
        echo(*(f"{name}={shlex.quote(value)} \\" for name, value in launch.environment.items()), shlex.join(command))
    return 0


def _list_agents() -> None:
    rows = [
        (f"dsdp launch {name}", agent.title, "yes" if shutil.which(name) else f"no (npm: {agent.npm_package})")
        for name, agent in AGENTS.items()
    ]
    print(table(("command", "agent", "installed"), rows))


def start_agent(agent: str, executable: str, node: Connection, arguments: Sequence[str]) -> int:
    """Run one of `AGENTS` until it exits, and return its exit status."""
    from dsdpmodels.files.scratch import scratch
    from reference_nodes.http.base.options import KEY_VARIABLE

    inherited = {name: value for name, value in os.environ.items() if name != KEY_VARIABLE}
    with scratch(node.directory) as folder:  # It also removes the folders of runs that were killed.
        launch = _prepare(agent, replace(node, run_directory=folder))
        return _run_in_foreground([executable, *launch.arguments, *arguments], {**inherited, **launch.environment})


def _prepare(agent: str, node: Connection) -> Launch:
    """Write the files that an agent needs, which only this user can read."""
    system_settings = _qwen_system_settings() if agent == "qwen" else {}
    launch = AGENTS[agent].configure(
        replace(node, no_proxy=_no_proxy(node.address), qwen_system_settings=system_settings)
    )
    for path, text in launch.files.items():
        path.parent.mkdir(exist_ok=True)
        replace_file(path, text.encode(), 0o600)
    return launch


def _no_proxy(address: str) -> str:
    """Return the hosts to reach directly. Even without a proxy in the environment, an agent's settings may have one."""
    listed = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    return "*" if listed == "*" else ",".join(filter(None, (listed, urlsplit(address).hostname)))


def _qwen_system_settings() -> dict[str, Any]:
    """Return Qwen Code's system settings, which may have comments. Raises NodeError."""
    from pygments.lexers.data import JsonLexer
    from pygments.token import Comment

    folder = QWEN_SYSTEM_FOLDERS.get(sys.platform, "/etc/qwen-code")
    path = Path(os.environ.get(QWEN_SETTINGS_VARIABLE) or Path(folder, "settings.json"))
    try:
        tokens = JsonLexer().get_tokens(read_text(path))
        return {**json.loads("".join(text for kind, text in tokens if kind not in Comment))}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError) as error:
        raise NodeError(f"cannot read Qwen Code's system settings in {path}: {error}.", "Fix that file.") from error


def _run_in_foreground(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Return the exit status, as a shell would."""
    with ExitStack() as stack:
        # The terminal also sends Ctrl-C to the agent, which decides what it means. SIG_IGN would be inherited.
        stack.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, lambda *_: None))
        process = subprocess.Popen(command, env=environment)
        # This process must outlive the agent to delete its files, also when the terminal closes.
        for number in (signal.SIGTERM, *([signal.SIGHUP, signal.SIGQUIT] if sys.platform != "win32" else [])):
            stack.callback(signal.signal, number, signal.signal(number, lambda sent, _: process.send_signal(sent)))
        status = process.wait()
    return status if status >= 0 else 128 - status
