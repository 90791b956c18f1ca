"""``dsdp stop``: drain this machine's node, optionally only if it runs a given model."""

from __future__ import annotations

import argparse
from typing import Any

from reference_nodes.cli import drain_command
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_network, add_node
from reference_nodes.cli.output import say
from reference_nodes.cli.runner import run_trio
from reference_nodes.errors import NodeError


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "stop",
        run,
        COMMANDS["stop"],
        "Stop this machine's node and free its memory, as `dsdp drain` does: active sessions are handed off or "
        "finished first, within a minute. Unlike `ollama stop`, this cannot unload a single model. The web UI and API "
        "on this machine stop too, until you run `dsdp up` again. Other machines keep running, and may load the model.",
        "dsdp stop\ndsdp stop smollm2",
    )
    parser.add_argument(
        "model", nargs="?", metavar="MODEL", help="stop the node only if it has this model loaded and serves no other"
    )
    add_json(parser)
    add_node(parser)
    add_network(parser.add_argument_group("finding this machine's node, to check MODEL"))


def run(args: argparse.Namespace) -> int:
    if args.model is not None:
        run_trio(_check_model, args)
    return drain_command.run(args)


async def _check_model(args: argparse.Namespace) -> None:
    """Raise NodeError unless the node has ``args.model`` loaded and serves no other target."""
    from reference_nodes.cli._loaded import loaded_here, names_of

    nodes = await loaded_here(args)
    if args.name not in nodes:
        return  # Draining reports that the node is not running.
    advice = "To stop the node anyway, omit the model."
    if (loaded := nodes[args.name]) is None:
        raise NodeError("the node was not stopped: it did not respond when asked whether it runs that model.", advice)
    names = names_of(args.model)
    if not any(each.model in names for each in loaded):
        raise NodeError(f"{args.model} is not loaded on this machine; see `dsdp ps`.", advice)
    if others := [each.model for each in loaded if each.role != "drafter" and each.model not in names]:
        raise NodeError(
            f"cannot unload one model without stopping the node, which also serves {', '.join(others)}.", advice
        )
    say(f"note: unloading {args.model} stops the whole node; `dsdp up` starts it again")
