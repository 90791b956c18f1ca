"""``dsdp url``: print the admin URL of the running node's web UI."""

from __future__ import annotations

import argparse
import json
from typing import Any

from dsdproto.errors import NodeError
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_node, home_of
from reference_nodes.cli.url_files import ADMIN_URL_FILE, read_url
from reference_nodes.local.terminal_output import one_line
from reference_nodes.paths import no_node, node_dir


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "url",
        run,
        COMMANDS["url"],
        "Print the web UI's URL with the admin key, which a node keeps out of its log. Anyone who has this URL can "
        "change the model and add machines, until the node restarts.",
        "dsdp url",
    )
    add_json(parser)
    add_node(parser)


def run(args: argparse.Namespace) -> int:
    home = home_of(args)
    url = read_url(node_dir(home, args.name) / ADMIN_URL_FILE)
    if url is None:
        raise NodeError(
            f"{no_node(args.name)} in {home} is serving the web UI.",
            "Start it with `dsdp up`. For a service, pass its data directory with --home.",
        )
    print(json.dumps({"page": url}) if args.json else one_line(url))
    return 0
