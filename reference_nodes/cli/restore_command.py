"""``dsdp restore``: make this machine the cluster's certificate authority, from a backup."""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path
from typing import Any

from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.home_option import add_home
from reference_nodes.cli.options import add_command, add_json, add_network, home_of
from reference_nodes.cli.runner import run_trio


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "restore",
        run,
        COMMANDS["restore"],
        "Install the certificate authority from a backup, on a cluster member or a new machine. That machine can then "
        "create join tokens, renew certificates and revoke members. Revocations made after the backup stay in force.",
        "dsdp restore cluster.backup",
    )
    parser.add_argument("file", type=Path, metavar="FILE", help="backup written by `dsdp backup`")
    add_home(parser)
    add_network(parser)
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from reference_nodes.cli.publishing import publish
    from reference_nodes.network.browsing import discovery_interfaces
    from reference_nodes.trust.backup import restore
    from reference_nodes.trust.revoked import revoke_nodes

    discovery_interfaces(args.interface)  # Reject a wrong --interface before anything changes.
    cluster = restore(args.file, home_of(args))
    delivery = run_trio(publish, args, cluster, lambda: revoke_nodes(cluster, (), time.time()))
    if args.json:
        restored = {"cluster": cluster.cluster_id.hex(), "authority": str(cluster.directory)}
        print(json.dumps(restored | delivery.document()))
    else:
        print(f"This machine now holds the certificate authority of cluster {cluster.cluster_id.hex()[:8]}.")
        print(f"Revocation lists were exchanged with the reachable members.\n{delivery.text()}")
        print("Next: start or restart `dsdp up` here, so that new machines can join.")
    return 0
