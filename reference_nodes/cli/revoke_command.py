"""``dsdp revoke``: put a node out of the cluster."""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from dsdproto.identity import IdentityError, node_id_text, parse_node_id
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import UsageError, add_command, add_json, add_network, home_of
from reference_nodes.cli.output import say, table
from reference_nodes.cli.runner import run_trio

if TYPE_CHECKING:
    from reference_nodes.trust import Cluster
    from reference_nodes.trust._tokens import Kept
    from reference_nodes.trust.members import Member

SHORTEST = 6
"""Characters of a node id that may stand for it."""
TELL_SECONDS = 5.0


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "revoke",
        run,
        COMMANDS["revoke"],
        "Put a machine that was lost or stolen out of the cluster, on the machine that began it. Every node that runs "
        "learns of it within a minute, the others from the first peer that they meet, and refuses it from then on, "
        "also after a restart. Without NODE, lists the machines that joined.",
        "dsdp revoke                  who joined, and when\n"
        "dsdp revoke aebagb           by its id, or the beginning of it\n"
        "dsdp revoke laptop           by its name, if only one has it\n"
        "dsdp revoke laptop --undo",
    )
    parser.add_argument(
        "node", nargs="?", metavar="NODE", help="a node id as `dsdp status -v` has it, its beginning, or a name"
    )
    parser.add_argument("--undo", action="store_true", help="let it in again, with the certificate that it has")
    parser.add_argument(
        "--fleet", metavar="ID", help="in the place of NODE: a fleet's token, and all machines that it has let in"
    )
    parser.add_argument(
        "--home",
        type=Path,
        default=None,
        metavar="DIR",
        help="where the cluster is kept (default: $DSDP_HOME, or the user's data directory)",
    )
    add_network(parser)
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from reference_nodes.paths import cluster_dir
    from reference_nodes.trust import load_cluster
    from reference_nodes.trust._tokens import kept_tokens
    from reference_nodes.trust.members import Member, members
    from reference_nodes.trust.revoked import read_revoked, revoke

    cluster = load_cluster(cluster_dir(home_of(args)))
    joined = members(cluster.directory)
    fleets = [kept for kept in kept_tokens(cluster) if kept.terms.machines is not None]
    if args.fleet is not None:
        return _end_fleet(args, cluster, fleets)
    for kept in fleets:
        joined += [
            Member(seat.node_id, None, seat.name, seat.address, f"fleet {kept.id}") for seat in kept.seats(time.time())
        ]
    if args.node is None:
        return _list(joined, fleets, set(read_revoked(cluster.directory).nodes), args.json)
    found = find(args.node, joined)
    if not args.undo:
        _spare_this_machine(args, found)
    for node in found:
        revoked = revoke(cluster, node, undo=args.undo)
    told = run_trio(_tell, args, cluster)
    names = [node_id_text(node) for node in found]
    if args.json:
        print(json.dumps({"revoked": [] if args.undo else names, "number": revoked.number, "told": told}))
        return 0
    print(f"{names[0]} {'is let in again' if args.undo else 'is put out of the cluster'}")
    say(f"told {told} node(s) now; each tells those that it meets")
    return 0


def _end_fleet(args: argparse.Namespace, cluster: Cluster, fleets: Sequence[Kept]) -> int:
    from reference_nodes.trust.revoked import read_revoked, revoke

    if args.node is not None or args.undo:
        raise UsageError("--fleet stands alone, and is not undone: `dsdp token --fleet` makes a new one")
    meant = [kept for kept in fleets if args.fleet and kept.id.startswith(args.fleet.lower())]
    if len(meant) != 1:
        raise UsageError(f"{args.fleet!r} is the id of {len(meant)} fleets, not of one; `dsdp revoke` lists them")
    nodes = [seat.node_id for seat in meant[0].void(time.time())]
    for node in nodes:
        revoke(cluster, node)
    told = run_trio(_tell, args, cluster) if nodes else 0
    if args.json:
        names, number = [*map(node_id_text, nodes)], read_revoked(cluster.directory).number
        print(json.dumps({"fleet": meant[0].id, "revoked": names, "number": number, "told": told}))
    else:
        print(f"the token of fleet {meant[0].id} is void, and its {len(nodes)} machine(s) are put out of the cluster")
    return 0


def find(text: str, joined: Sequence[Member]) -> list[bytes]:
    """Ids of the machine that ``text`` means, its client's too. Raises :class:`UsageError`."""
    plain = text.replace("-", "").lower()
    matches = [
        member
        for member in joined
        if text == member.name
        or (len(plain) >= SHORTEST and node_id_text(member.node).replace("-", "").startswith(plain))
    ]
    if len(matches) == 1:
        (member,) = matches
        return [member.node, *([] if member.client is None else [member.client])]
    if matches:
        ids = ", ".join(node_id_text(member.node)[:13] for member in matches)
        raise UsageError(f"{text!r} may be any of {ids}: give more of its id")
    try:
        return [parse_node_id(text)]
    except IdentityError as error:
        raise UsageError(
            f"no machine that joined is called {text!r}, and it is no whole node id: {error}; `dsdp revoke` lists them"
        ) from error


def _spare_this_machine(args: argparse.Namespace, nodes: Sequence[bytes]) -> None:
    from reference_nodes.renewal import identities

    for identity in identities(home_of(args)):
        if identity.node_id in nodes:
            raise UsageError(f"that is {identity.name} on this machine, which has the cluster's authority")


async def _tell(args: argparse.Namespace, cluster: Cluster) -> int:
    """Give the new list to every node in reach; how many took it. A client that has the list sends it by itself."""
    from reference_nodes.cli.network import client_config
    from reference_nodes.node import open_node

    args.name = None
    config, _ = await client_config(args)
    met: set[bytes] = set()
    if config.interfaces is None and not config.peers and not config.known:
        return 0
    async with open_node(config) as node:
        with trio.move_on_after(TELL_SECONDS):
            while True:
                met |= {link.peer_id for link in node.peers.links.values() if link.up}
                await node.peers.wait_for_change()
    return len(met)


def _list(joined: Sequence[Member], fleets: Sequence[Kept], revoked: set[bytes], as_json: bool) -> int:
    rows = [
        (member.name, node_id_text(member.node), member.address, member.joined, member.node in revoked)
        for member in joined
    ]
    tokens = [_fleet_row(kept) for kept in fleets]
    if as_json:
        keys = ("name", "node", "address", "joined", "revoked")
        print(json.dumps({"members": [dict(zip(keys, row)) for row in rows], "fleets": tokens}))
        return 0
    if rows:
        shown = [(*row[:4], "revoked" if row[4] else "") for row in rows]
        print(table(("name", "node", "came from", "joined", ""), shown))
    else:
        say("nobody has joined this cluster yet")
    if tokens:
        lines = [
            (one["id"], ", ".join(one["roles"] or ["all"]), f"{one['joined']} of {one['machines']}", one["expires"])
            for one in tokens
        ]
        print("\n" + table(("fleet", "roles", "machines", "lets them in until"), lines))
    return 0


def _fleet_row(kept: Kept) -> dict[str, Any]:
    roles = kept.terms.roles
    return {
        "id": kept.id,
        "roles": None if roles is None else [role.name.lower() for role in sorted(roles)],
        "machines": kept.terms.machines,
        "joined": len(kept.seats(time.time())),
        "expires": time.strftime("%Y-%m-%d %H:%M:%S+00:00", time.gmtime(kept.expires)),
    }
