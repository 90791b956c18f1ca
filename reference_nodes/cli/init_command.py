"""``dsdp init``: begin a cluster on this machine."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

from dsdproto.identity import node_id_text
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, home_of
from reference_nodes.paths import CLIENT_NAME, DEFAULT_NAME, node_dir


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "init",
        run,
        COMMANDS["init"],
        "Create a cluster without starting a node: a certificate authority, and an identity for this machine. Both "
        "stay on this machine. Add other machines with `dsdp token` and `dsdp join`. Existing files are never "
        "overwritten.",
        "dsdp init\ndsdp init --name home --node big-machine",
    )
    parser.add_argument(
        "--name", default="dsdp", metavar="CLUSTER", help="display name of the cluster (default: %(default)s)"
    )
    parser.add_argument(
        "--node",
        default=DEFAULT_NAME,
        metavar="NODE",
        help="name of this machine's node identity (default: %(default)s)",
    )
    parser.add_argument(
        "--home",
        type=Path,
        default=None,
        metavar="DIR",
        help="data directory (default: $DSDP_HOME, or the user's data directory)",
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from reference_nodes.trust import begin, create_identity

    base = home_of(args)
    cluster, identity = begin(base, args.name, args.node)
    if args.node != CLIENT_NAME and not node_dir(base, CLIENT_NAME).exists():
        create_identity(cluster, base, CLIENT_NAME)
    if args.json:
        print(
            json.dumps(
                {
                    "cluster": cluster.cluster_id.hex(),
                    "name": cluster.name,
                    "node": node_id_text(identity.node_id),
                    "identity": str(identity.directory),
                    "authority": str(cluster.directory),
                }
            )
        )
        return 0
    print(f"cluster {cluster.name!r}, id {cluster.cluster_id.hex()}")
    print(f"this node is {node_id_text(identity.node_id)}")
    print(f"node key: {identity.directory}; CA key: {cluster.directory}; `dsdp backup FILE` saves the CA")
    print("next: run `dsdp up` to start the node and print a join command for other machines")
    return 0
