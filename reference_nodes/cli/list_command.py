"""``dsdp list``: list the models on this machine's disk."""

from __future__ import annotations

from typing import Any

from reference_nodes.cli import models_command
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "list",
        models_command.run,
        COMMANDS["list"],
        "List the models on this machine's disk, with their sizes. Other machines in the "
        "cluster have their own. `dsdp ps` lists the models that are loaded.",
        "dsdp list\ndsdp list --json",
    )
    parser.set_defaults(model=None, remove=False, export=None)
    add_json(parser)
