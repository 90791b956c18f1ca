"""``dsdp revoke``: remove a machine, or a fleet of machines that joined with one reusable token, from the cluster.

The changed revocation list is sent to the running nodes, and the command reports which of them confirmed it.
"""

from __future__ import annotations

import argparse
import json
import re
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from dsdproto.identity import IdentityError, node_id_text, parse_node_id, short_node_id
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.home_option import add_home
from reference_nodes.cli.options import add_command, add_json, add_network, home_of
from reference_nodes.cli.output import table
from reference_nodes.cli.runner import run_trio
from reference_nodes.display.progress import say
from reference_nodes.errors import UsageError

if TYPE_CHECKING:
    from reference_nodes.cli.publishing import Delivery
    from reference_nodes.trust import Cluster
    from reference_nodes.trust.members import Member
    from reference_nodes.trust.tokens import StoredToken

MIN_ID_PREFIX_CHARS = 6
"""Minimum length of a node ID prefix."""
PENDING_FILE = "revoked-pending"
"""File in the CA's directory with one line for each change that no node has confirmed."""


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "revoke",
        run,
        COMMANDS["revoke"],
        "Remove a lost or stolen machine from the cluster, and report which nodes confirmed it. Run this on the first "
        "machine. Offline nodes learn of the revocation when they next connect to a member. The exit code is 1 if "
        "nothing changed or no node confirmed it. Without NODE, list the machines that joined.",
        "dsdp revoke                  list the machines that joined\n"
        "dsdp revoke aebagb           by node ID or ID prefix\n"
        "dsdp revoke laptop           by name, if it is unique\n"
        "dsdp revoke laptop --undo",
    )
    parser.add_argument(
        "node",
        nargs="?",
        metavar="NODE",
        help="machine to revoke: a node ID from `dsdp status -v`, a prefix of one, or a name",
    )
    parser.add_argument(
        "--undo", action="store_true", help="lift the revocation; the existing certificate becomes valid again"
    )
    parser.add_argument(
        "--fleet", metavar="ID", help="revoke a fleet token and every machine that joined with it, instead of NODE"
    )
    parser.add_argument("--force", action="store_true", help="revoke a --fleet that this machine has no record of")
    add_home(parser)
    add_network(parser)
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from reference_nodes.cli.publishing import known_machines, publish
    from reference_nodes.paths import cluster_dir
    from reference_nodes.trust import load_cluster
    from reference_nodes.trust.lists import fleet_entry
    from reference_nodes.trust.revoked import revoke_nodes
    from reference_nodes.trust.tokens import fleet_tokens

    cluster = load_cluster(cluster_dir(home_of(args)))
    if args.fleet is not None:
        return _revoke_fleet(args, cluster, fleet_tokens(cluster))
    joined, store = known_machines(cluster), cluster.trust_store
    store.refresh()
    if args.node is None:
        if args.undo:
            raise UsageError("--undo needs a NODE; `dsdp revoke` lists the nodes")
        fleets = [token for token in fleet_tokens(cluster) if fleet_entry(token.id) not in store.entries]
        return _list(joined, fleets, store.entries, args.json)
    # A machine that was revoked and joined again has two records with one name.
    affected = [each for each in joined if each.name == args.node and (each.node in store.entries) == args.undo]
    nodes = find(args.node, affected or joined)
    if not args.undo:
        _reject_own_identity(args, nodes)
    delivery = run_trio(publish, args, cluster, lambda: revoke_nodes(cluster, nodes, time.time(), undo=args.undo))
    delivery.unreached.pop(nodes[0], None)  # A machine that is being reinstated has stopped.
    name = next((member.name for member in joined if member.node == nodes[0]), "node")
    fields = {"revoked": [] if args.undo else [node_id_text(node) for node in nodes]}
    return _report(args, cluster, f"{name} ({short_node_id(nodes[0])})", delivery, fields)


def _revoke_fleet(args: argparse.Namespace, cluster: Cluster, fleets: Sequence[StoredToken]) -> int:
    from reference_nodes.cli.publishing import publish
    from reference_nodes.trust.lists import fleet_entry
    from reference_nodes.trust.revoked import read_revoked, revoke_fleet

    if args.node is not None or args.undo:
        raise UsageError(
            "--fleet cannot be combined with NODE or --undo: revoking a fleet is permanent. To rejoin, its machines "
            "must run `dsdp leave`, then use a new token from `dsdp token --fleet N`"
        )
    fleet, nodes = args.fleet.lower(), []
    matches = [token for token in fleets if fleet and token.id.startswith(fleet)]
    if len(matches) == 1:
        fleet, nodes = matches[0].id, [enrollment.node_id for enrollment in matches[0].enrollments(time.time())]
    elif not re.fullmatch("[0-9a-f]{16}", fleet):
        raise UsageError(f"{args.fleet!r} matches {len(matches)} fleet token ids, not one; `dsdp revoke` lists them")
    elif not args.force and fleet_entry(fleet) not in read_revoked(cluster.directory).nodes:
        raise UsageError(f"this machine has no record of fleet token {fleet}; if the id is right, add --force")
    _reject_own_identity(args, [fleet_entry(fleet)])
    delivery = run_trio(publish, args, cluster, lambda: revoke_fleet(cluster, fleet, time.time()))
    return _report(args, cluster, f"fleet {fleet}", delivery, {"fleet": fleet, "revoked": [*map(node_id_text, nodes)]})


def _report(args: argparse.Namespace, cluster: Cluster, who: str, delivery: Delivery, fields: dict[str, Any]) -> int:
    from reference_nodes.paths import replace_file
    from reference_nodes.trust.revoked import read_revoked

    # Record a change that reached no node, so that repeating the command can succeed.
    pending, change = cluster.directory / PENDING_FILE, json.dumps([who, args.undo]).encode()
    earlier = pending.read_bytes().splitlines() if pending.exists() else []
    failure = ""
    if not delivery.changed and change not in earlier:
        failure = f"nothing changed: {who} {'is not' if args.undo else 'was already'} revoked"
    elif not delivery.confirmed and (delivery.unconfirmed or delivery.unreached):
        replace_file(pending, b"\n".join(dict.fromkeys([*earlier, change])), 0o644)
        failure = (
            "the change is saved on this machine, but no node confirmed it, so the other machines do not enforce it "
            "yet. Start `dsdp up` here, or repeat the command with --peer HOST:PORT of a running member."
        )
    else:
        pending.unlink(missing_ok=True)
    if args.json:
        counts = {"number": read_revoked(cluster.directory).number, "told": len(delivery.confirmed)}
        error = {"error": {"code": "no-effect", "text": failure}} if failure else {}
        print(json.dumps(fields | counts | delivery.document() | error))
    else:
        if not failure:
            print(f"Reinstated {who}. Start its node again." if args.undo else f"Revoked {who}.")
        print(delivery.text(), flush=True)
    if failure:
        say(f"dsdp revoke: {failure}")
    return 1 if failure else 0


def find(text: str, joined: Sequence[Member]) -> list[bytes]:
    """Return the node and client IDs of the machine with this name or ID prefix. Raises :class:`UsageError`."""
    plain = text.replace("-", "").lower()
    matches = [
        member
        for member in joined
        if text == member.name
        or (len(plain) >= MIN_ID_PREFIX_CHARS and node_id_text(member.node).replace("-", "").startswith(plain))
    ]
    if len(matches) == 1:
        (member,) = matches
        return [member.node, *([] if member.client is None else [member.client])]
    if matches:
        ids = ", ".join(node_id_text(member.node)[:13] for member in matches)
        raise UsageError(f"{text!r} matches several machines ({ids}): use a longer ID prefix")
    try:
        return [parse_node_id(text)]
    except IdentityError as error:
        raise UsageError(
            f"no member is called {text!r}, and it is not a full node ID: {error}; `dsdp revoke` lists them"
        ) from error


def _reject_own_identity(args: argparse.Namespace, entries: Sequence[bytes]) -> None:
    from reference_nodes.trust.home import local_identities
    from reference_nodes.trust.store import entries_for

    for identity in local_identities(home_of(args)):
        if entries_for(identity.certificate).intersection(entries):
            raise UsageError(
                f"cannot revoke {identity.name}: it is this machine's own identity, and this machine is the CA"
            )


def _list(joined: Sequence[Member], fleets: Sequence[StoredToken], revoked: frozenset[bytes], as_json: bool) -> int:
    rows = [
        (member.name, node_id_text(member.node), member.address, member.joined, member.node in revoked)
        for member in joined
    ]
    tokens = [_fleet_row(token) for token in fleets]
    if as_json:
        keys = ("name", "node", "address", "joined", "revoked")
        print(json.dumps({"members": [dict(zip(keys, row)) for row in rows], "fleets": tokens}))
        return 0
    if rows:
        shown = [(*row[:4], "revoked" if row[4] else "") for row in rows]
        print(table(("name", "node", "address", "joined", "status"), shown))
    else:
        say("no machine has joined this cluster yet")
    if tokens:
        lines = [
            (one["id"], ", ".join(one["roles"] or ["all"]), f"{one['joined']} of {one['machines']}", one["expires"])
            for one in tokens
        ]
        print("\n" + table(("fleet", "roles", "machines", "token expires"), lines))
    return 0


def _fleet_row(token: StoredToken) -> dict[str, Any]:
    roles = token.terms.roles
    return {
        "id": token.id,
        "roles": None if roles is None else [role.name.lower() for role in sorted(roles)],
        "machines": token.terms.machines,
        "joined": len(token.enrollments(time.time())),
        "expires": time.strftime("%Y-%m-%d %H:%M:%S+00:00", time.gmtime(token.expires)),
    }
