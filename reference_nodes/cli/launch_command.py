"""``dsdp launch``: start a coding agent that uses this machine's node."""

from __future__ import annotations

import argparse
import json
import os
import shlex
import shutil
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any
from urllib.parse import urlsplit

from reference_nodes._local.terminal_output import echo
from reference_nodes.cli._agents import AGENTS
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_node, home_of
from reference_nodes.cli.output import say
from reference_nodes.errors import NodeError
from reference_nodes.paths import replace_file

MIN_CONTEXT_TOKENS = 32768
KEY_PLACEHOLDER = "YOUR_API_KEY"
DESCRIPTION = (
    "Start {} with the URL, model, context length and timeouts for this machine's node. The agent's configuration "
    "files are not changed. Arguments after -- go to the agent."
)


def add(parsers: Any) -> None:
    examples = "dsdp launch claude\ndsdp launch codex --print"
    parser = add_command(parsers, "launch", run, COMMANDS["launch"], DESCRIPTION.format("a coding agent"), examples)
    agents = parser.add_subparsers(dest="agent", metavar="AGENT", required=True, help="the agent to start")
    for name, agent in AGENTS.items():
        command = add_command(agents, name, run, agent.title, DESCRIPTION.format(agent.title), f"dsdp launch {name}")
        command.add_argument("arguments", nargs="*", metavar="ARGUMENT", help="arguments for the agent, after --")
        command.add_argument("-m", "--model", help="the model to use (default: the cluster's default model)")
        command.add_argument("--print", action="store_true", help="print a shell command instead of running it")
        add_json(command, "like --print, but as JSON")
        add_node(command)


def run(args: argparse.Namespace) -> int:
    from reference_nodes.cli._agent_connection import NO_KEY, connect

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
            f"{MIN_CONTEXT_TOKENS:,}. Raise the node's --max-context, or choose another model with --model"
        )
    launch = agent.configure(replace(node, api_key=KEY_PLACEHOLDER) if prints and node.api_key != NO_KEY else node)
    for path, text in launch.files.items():
        path.parent.mkdir(exist_ok=True)
        replace_file(path, text.encode(), 0o600)
    command = [executable, *launch.arguments, *args.arguments]
    environment = {**launch.environment, **_bypass_proxy(node.address)}
    if args.json:
        print(json.dumps({"environment": environment, "command": command}))
    elif args.print:
        echo(*(f"{name}={shlex.quote(value)} \\" for name, value in environment.items()), shlex.join(command))
    else:
        return _run_in_foreground(command, os.environ | environment)
    return 0


def _bypass_proxy(address: str) -> dict[str, str]:
    """Return the variables that keep requests to the node away from the user's HTTP proxy, if there is one."""
    listed = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    if listed == "*" or not any(name.lower() in ("http_proxy", "https_proxy", "all_proxy") for name in os.environ):
        return {}
    return dict.fromkeys(("NO_PROXY", "no_proxy"), ",".join(filter(None, (listed, urlsplit(address).hostname))))


def _run_in_foreground(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Return the exit status, as a shell would."""
    with ExitStack() as stack:
        # The terminal also sends Ctrl-C to the agent, which decides what it means. SIG_IGN would be inherited.
        stack.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, lambda *_: None))
        process = subprocess.Popen(command, env=environment)
        stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, lambda *_: process.terminate()))
        status = process.wait()
    return status if status >= 0 else 128 - status
