"""``dsdp renew``: renew the certificates of the identities on the certificate authority's machine."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, home_of


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "renew",
        run,
        COMMANDS["renew"],
        "Renew the certificates of this machine's identities, keeping their keys and IDs. Run this on the machine "
        "that has the certificate authority. Running nodes reload their certificates. Other machines renew "
        "automatically in their certificate's last month, while connected to a node on this one.",
        "dsdp renew\ndsdp renew --name laptop\ndsdp renew --deny aebagb-...   let its certificate expire",
    )
    parser.add_argument("--name", help="renew only this local identity (default: all)")
    parser.add_argument(
        "--deny",
        metavar="NODE",
        help="never renew this node's certificate automatically; takes a node ID from `dsdp status -v`",
    )
    parser.add_argument(
        "--home", type=Path, metavar="DIR", help="data directory (default: $DSDP_HOME, or the user's data directory)"
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdproto.identity import node_id_text, parse_node_id
    from reference_nodes.lifecycle.renewal import deny, identities, renew_here
    from reference_nodes.paths import cluster_dir
    from reference_nodes.trust import load_cluster, load_identity

    base = home_of(args)
    cluster = load_cluster(cluster_dir(base))
    if args.deny is not None:
        node = parse_node_id(args.deny)
        deny(cluster, node)
        print(
            json.dumps({"denied": node_id_text(node)})
            if args.json
            else f"the certificate of {node_id_text(node)} will not be renewed"
        )
        return 0
    found = [load_identity(base, args.name, check=False)] if args.name else list(identities(base))
    renewed = [renew_here(cluster, identity) for identity in found if identity.cluster_id == cluster.cluster_id]
    if args.json:
        rows = [
            {"name": each.name, "node": node_id_text(each.node_id), "expires": each.expires.isoformat()}
            for each in renewed
        ]
        print(json.dumps({"identities": rows}))
        return 0
    for each in renewed:
        print(f"{each.name}: valid until {each.expires:%Y-%m-%d}")
    return 0
