"""``dsdp join``: become a node of a cluster."""

from __future__ import annotations

import argparse
import json
from typing import Any

from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_node, home_of
from reference_nodes.cli.runner import run_trio


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "join",
        run,
        COMMANDS["join"],
        "Join a cluster without starting a node. `dsdp token` must still be running on the other machine. The private "
        "key is generated here and never leaves this machine. Joining again with a new token renews the certificate "
        "and keeps the node ID.",
        "dsdp join dsdp-join-1-aebagba...\ndsdp join TOKEN --name laptop",
    )
    parser.add_argument(
        "token", nargs="?", metavar="TOKEN", help="join token printed by `dsdp token` (default: $DSDP_TOKEN)"
    )
    add_node(parser)
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    return run_trio(_join, args)


async def _join(args: argparse.Namespace) -> int:
    from dsdproto.identity import node_id_text
    from reference_nodes.cli.enrolling import token_in_environment
    from reference_nodes.joining.join import join
    from reference_nodes.trust.limits import roles_text

    if (token := args.token or token_in_environment()) is None:
        args.parser.error("the following arguments are required: TOKEN")
    identity = await join(token, home_of(args), args.name)
    if args.json:
        print(
            json.dumps(
                {
                    "node": node_id_text(identity.node_id),
                    "name": identity.name,
                    "cluster": identity.cluster_id.hex(),
                    "identity": str(identity.directory),
                    "expires": identity.expires.isoformat(),
                    "roles": None if identity.roles is None else [role.name.lower() for role in sorted(identity.roles)],
                }
            )
        )
        return 0
    print(f"joined cluster {identity.cluster_id.hex()}")
    print(f"this node is {node_id_text(identity.node_id)}, valid until {identity.expires:%Y-%m-%d}")
    if identity.roles is not None:
        print(f"this node's roles are limited to: {roles_text(identity.roles)}")
    if identity.in_fleet:
        print(f"this node's short-lived certificate expires at {identity.expires:%H:%M} UTC unless renewed")
    print("next: run `dsdp up` to choose this machine's roles and start the node")
    return 0
