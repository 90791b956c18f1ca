"""``dsdp stop``: unload a model, or drain this machine's node."""

from __future__ import annotations

import argparse
from typing import Any

from reference_nodes.cli import drain_command
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_network, add_node
from reference_nodes.cli.runner import run_trio


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "stop",
        run,
        COMMANDS["stop"],
        "With MODEL, unload that model once its responses finish, as `ollama stop` does. The default model stays "
        "loaded while the node runs, so naming it stops the node, unless that serves other models too. Without MODEL, "
        "stop this machine's node with its web UI and API, as `dsdp drain` does. Other machines keep running.",
        "dsdp stop\ndsdp stop smollm2-360m",
    )
    parser.add_argument("model", nargs="?", metavar="MODEL", help="the model to unload")
    add_json(parser)
    add_node(parser)
    add_network(parser.add_argument_group("finding the node that has MODEL"))


def run(args: argparse.Namespace) -> int:
    if args.model is not None:
        from reference_nodes.cli.unload import unload_model

        if run_trio(unload_model, args):
            return 0
    return drain_command.run(args)
