"""``dsdp leave``: take this machine out of its cluster, so that it can join another."""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict
from typing import Any

from dsdproto.errors import NodeError
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.home_option import add_home
from reference_nodes.cli.options import add_command, add_json, add_network, home_of
from reference_nodes.cli.runner import run_trio


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "leave",
        run,
        COMMANDS["leave"],
        "Remove this machine from its cluster. Its prompts and responses are deleted here and on the other machines; "
        "any that cannot be reached is named. Its identities and saved options move to former/ in the data "
        "directory, and models are kept.",
        "dsdp leave",
    )
    parser.add_argument(
        "--force", action="store_true", help="leave even if other machines depend on the certificate authority here"
    )
    add_home(parser)
    add_network(parser)
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdproto.identity import node_id_text
    from reference_nodes.cli.cache_peers import clear_before_leaving, local_failures
    from reference_nodes.lifecycle.stores import clear_files
    from reference_nodes.local.pid_file import process_of
    from reference_nodes.paths import CLIENT_NAME, cluster_dir
    from reference_nodes.trust import NoIdentity, TrustError, load_cluster
    from reference_nodes.trust.home import archive, identity_directories, local_identities
    from reference_nodes.trust.members import founded_alone

    home = home_of(args)
    directories, identities = identity_directories(home), local_identities(home)
    names = [directory.name for directory in directories]
    for directory in directories:
        if (process := process_of(directory)) is not None:
            raise NodeError(
                f"node {directory.name!r} is running (process {process}).", "Stop it with Ctrl-C or `dsdp drain` first."
            )
    shared = identities  # Only these can have sent prompts to other machines.
    if has_authority := cluster_dir(home).exists():
        try:
            cluster = load_cluster(cluster_dir(home))
            in_use = not founded_alone(cluster)
            shared = [each for each in identities if in_use or each.cluster_id != cluster.cluster_id]
        except TrustError:  # No other machine can depend on a damaged or expired CA.
            in_use = False
        if in_use and not args.force:
            raise NodeError(
                "this machine holds the certificate authority, which the others need to join, renew and revoke.",
                "Move it to another member with `dsdp backup FILE` and `dsdp restore FILE`, then add --force here.",
            )
        directories.append(cluster_dir(home))
    if not directories:
        raise NoIdentity(f"this machine is not in a cluster: {home} holds no identity.")
    # The check also copies an older version's list into the trust store, which stays in case the machine returns.
    valid = [each for each in identities if not each.trust_store.is_revoked(each.certificate)]
    clusters = sorted({identity.cluster_id.hex() for identity in identities})
    machines = run_trio(clear_before_leaving, args, shared)  # Afterwards, it has no identity to ask with.
    machines += local_failures(clear_files(home)[1])  # No node will delete them when they expire.
    folder = archive(home, clusters[0][:8] if clusters else "unknown", directories)
    if args.json:
        left = {"clusters": clusters, "identities": names, "authority": has_authority}
        print(json.dumps(left | {"archive": str(folder), "machines": [*map(asdict, machines)]}))
        return 0
    for each in machines:
        print(each)
    if any(each.error is not None for each in machines):
        print("This machine's prompts may remain there. To delete them, run `dsdp cache clear --local` there.")
    print(f"This machine has left its cluster. Its keys and saved options are now in {folder}.")
    for identity in valid:
        if identity.name != CLIENT_NAME and not has_authority:
            print(f"To invalidate the keys, run on the cluster's CA host: dsdp revoke {node_id_text(identity.node_id)}")
    print("Next: `dsdp up TOKEN` joins a cluster, and `dsdp up` starts a new one.")
    return 0
