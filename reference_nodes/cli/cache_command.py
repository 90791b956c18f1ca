"""``dsdp cache``: show this machine's disk cache, or clear its prompts on all machines."""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from dsdproto.errors import NodeError
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_network, add_node, client_name, home_of
from reference_nodes.cli.runner import run_trio

if TYPE_CHECKING:
    from reference_nodes.cli.cache_peers import Outcome


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "cache",
        run,
        COMMANDS["cache"],
        "Show the size and folder of this machine's encrypted prefix cache. `clear` deletes it and the input history "
        "of `dsdp chat`, and asks every node to delete this machine's prompts and responses from disk and memory. If "
        "one cannot, it is named, and the exit status is 1.",
        "dsdp cache\ndsdp cache clear",
    )
    parser.add_argument("action", nargs="?", choices=("clear",), help="delete the stored prompts and responses")
    parser.add_argument("--local", action="store_true", help="delete only this machine's files, and ask no node")
    add_node(parser, client=True)
    add_network(parser)
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdpmodels.files.scratch import size_text
    from reference_nodes.cli.cache_peers import local_failures
    from reference_nodes.disk_cache import files
    from reference_nodes.lifecycle.stores import clear_files

    home = home_of(args)
    folder = home / files.FOLDER
    cleared, errors = clear_files(home) if args.action else ({}, [])
    machines = local_failures(errors)
    if args.action and not args.local:
        machines += run_trio(_clear_cluster, args)
    try:
        size = files.total_size(home)
    except OSError as error:
        text = f"cannot read the disk cache in {folder}: {error.strerror}."
        raise NodeError(text, "Run this command as the user who runs the node.") from error
    freed = sum(cleared.values())
    failed = any(each.error is not None for each in machines)
    if args.json:
        print(json.dumps({"path": str(folder), "bytes": size, "freed": freed, "machines": [*map(asdict, machines)]}))
        return int(failed)
    for name, held in cleared.items():
        print(f"cleared {name}, {size_text(held)}")
    if not cleared:
        print(f"{size_text(size) if size else 'nothing'} is cached in {folder}")
    for each in machines:
        print(each)
    if failed:
        print("Try again later, or run `dsdp cache clear` there.")
    return int(failed)


async def _clear_cluster(args: argparse.Namespace) -> list[Outcome]:
    from reference_nodes.cli.cache_peers import Outcome, clear_cluster
    from reference_nodes.trust import NoIdentity, load_identity

    try:
        outcomes = await clear_cluster(args, load_identity(home_of(args), client_name(args)))
    except NodeError as error:
        in_no_cluster = isinstance(error, NoIdentity) and not (args.name or args.peer)
        outcomes = [] if in_no_cluster else [Outcome("other machines", error=str(error))]
    return outcomes
