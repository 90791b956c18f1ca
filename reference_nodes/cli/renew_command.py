"""``dsdp renew``: new certificates for the identities of the authority's machine."""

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
        "On the machine that ran `dsdp init`: a new certificate for each identity here, which keeps its key and id. "
        "Nodes that run take it up by themselves. Nodes on other machines are renewed in their last month, while they "
        "are linked to a node here; --deny keeps one from that.",
        "dsdp renew\ndsdp renew --name laptop\ndsdp renew --deny aebagb-...   its certificate runs out",
    )
    parser.add_argument("--name", help="only this identity")
    parser.add_argument(
        "--deny", metavar="NODE", help="a node id from `dsdp status -v`: never renew its certificate over a link"
    )
    parser.add_argument(
        "--home", type=Path, metavar="DIR", help="where identities are kept (default: $DSDP_HOME, or the user's data)"
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdproto.identity import node_id_text, parse_node_id
    from reference_nodes.paths import cluster_dir
    from reference_nodes.renewal import deny, identities, renew_here
    from reference_nodes.trust import load_cluster, load_identity

    base = home_of(args)
    cluster = load_cluster(cluster_dir(base))
    if args.deny is not None:
        node = parse_node_id(args.deny)
        deny(cluster, node)
        print(json.dumps({"denied": node_id_text(node)}) if args.json else f"{node_id_text(node)} is not renewed again")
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
        print(f"{each.name}: good until {each.expires:%Y-%m-%d}")
    return 0
