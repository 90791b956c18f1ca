"""``dsdp cache``: show or clear the prompts that this machine has cached on disk."""

from __future__ import annotations

import argparse
import json
from typing import Any

from reference_nodes.cli._home_option import add_home
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, home_of
from reference_nodes.errors import NodeError


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "cache",
        run,
        COMMANDS["cache"],
        "Show the size and folder of this machine's encrypted prefix cache, or delete its files. Nodes can keep "
        "running, and keep what they have in memory. Other machines have their own caches.",
        "dsdp cache\ndsdp cache clear",
    )
    parser.add_argument("action", nargs="?", choices=("clear",), help="delete the cached prompts of all models")
    add_json(parser)
    add_home(parser)


def run(args: argparse.Namespace) -> int:
    from dsdpmodels.files.scratch import size_text
    from reference_nodes._disk_cache import files

    home = home_of(args)
    folder = home / files.FOLDER
    try:
        freed = files.clear(home) if args.action else 0
        size = files.total_size(home)
    except OSError as error:
        text = f"cannot {args.action or 'read'} the disk cache in {folder}: {error.strerror}."
        raise NodeError(text, "Run this command as the user who runs the node.") from error
    if args.json:
        print(json.dumps({"path": str(folder), "bytes": size, "freed": freed}))
    elif freed:
        print(f"cleared {folder}, {size_text(freed)} freed")
    else:
        print(f"{size_text(size) if size else 'nothing'} is cached in {folder}")
    return 0
