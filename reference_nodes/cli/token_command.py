"""``dsdp token``: make a token that lets one node in and wait for that node, or make one for a fleet."""

from __future__ import annotations

import argparse
import json
import math
import time
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from dsdproto.registry import Role
from reference_nodes.cli.advertise import add_advertise, advertised, print_vpn_hint, unused_vpns
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.home_option import add_home
from reference_nodes.cli.options import add_command, add_json, count, home_of
from reference_nodes.cli.runner import run_trio
from reference_nodes.display.progress import say
from reference_nodes.errors import UsageError
from reference_nodes.paths import default_node

if TYPE_CHECKING:
    from dsdproto.identity import JoinToken
    from reference_nodes.joining.join import Admitted
    from reference_nodes.trust import Cluster

DAY = 86400
TTL, LONGEST_TTL, FLEET_TTL, YEARS = 600, 7 * DAY, 30 * DAY, 3650 * DAY
"""Seconds."""
ROLES = {role.name.lower(): role for role in Role}


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "token",
        run,
        COMMANDS["token"],
        "Create a join token and wait until a machine uses it. Run this on the machine that has the certificate "
        "authority. A token holds the authority's fingerprint and a secret, admits one machine, and expires when this "
        "command exits. A fleet token is saved instead, and the node on this machine accepts it.",
        "dsdp token\ndsdp token --ttl 3600 --count 3\ndsdp token --host 192.168.1.5 --port 7180\n"
        "dsdp token --roles drafter\ndsdp token --fleet 20 --roles verifier",
    )
    parser.add_argument(
        "--ttl",
        type=count(1, YEARS),
        default=None,
        metavar="SECONDS",
        help=f"seconds until each token expires (default: {TTL}, or {FLEET_TTL // DAY} days for a fleet)",
    )
    parser.add_argument(
        "--count",
        type=count(1, 1000),
        default=1,
        metavar="N",
        help="number of machines to admit, one after another, each with its own token (default: 1)",
    )
    parser.add_argument(
        "--host",
        action="append",
        default=[],
        metavar="ADDRESS",
        help="local address that the joining machine can reach; may be repeated (default: detected)",
    )
    parser.add_argument(
        "--port", type=count(0, 1 << 16), default=0, help="TCP port to accept the join on (default: any free port)"
    )
    add_advertise(parser)
    parser.add_argument(
        "--roles",
        type=_roles,
        help=f"restrict the new machine to these comma-separated roles: {', '.join(ROLES)}; a leader is also a voter "
        "(default: all)",
    )
    parser.add_argument(
        "--fleet",
        type=count(1, 1025),
        metavar="N",
        help="print a reusable token for up to N machines at a time, and exit",
    )
    parser.add_argument(
        "--lifetime",
        type=count(10, YEARS),
        metavar="SECONDS",
        help="seconds that a fleet machine keeps its certificate and its slot after it disconnects (default: 900)",
    )
    add_home(parser)
    add_json(parser, "print JSON events, one per line: each token, and each machine that joins")


def _roles(text: str) -> frozenset[Role]:
    names = text.replace(" ", "").lower().split(",")
    for name in names:
        if name not in ROLES:
            raise argparse.ArgumentTypeError(f"{name!r} is not a valid role; choose from: {', '.join(ROLES)}")
    return frozenset(ROLES[name] for name in (*names, *(["voter"] if "leader" in names else ())))


def run(args: argparse.Namespace) -> int:
    from reference_nodes.paths import cluster_dir
    from reference_nodes.trust import load_cluster

    if args.fleet is not None and (args.count > 1 or args.host or args.port):
        raise UsageError("--fleet cannot be combined with --count, --host or --port; set the address with --advertise")
    if args.fleet is None and args.lifetime is not None:
        raise UsageError("--lifetime requires --fleet")
    if args.fleet is None and (args.ttl or TTL) >= LONGEST_TTL:
        args.parser.error(f"argument --ttl: must be in 1..{LONGEST_TTL - 1}; only a --fleet token lasts longer")
    cluster = load_cluster(cluster_dir(home_of(args)))
    return run_trio(_offer, args, cluster) if args.fleet is None else _fleet(args, cluster)


def _node_here(args: argparse.Namespace) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Addresses of the node of ``dsdp up`` on this machine: (those to advertise, its own). Either may be empty."""
    from reference_nodes.addresses import parse_address
    from reference_nodes.cli.up_command import PORT
    from reference_nodes.control.options import read_options
    from reference_nodes.network.interfaces import is_loopback
    from reference_nodes.network.known_addresses import load_known, texts
    from reference_nodes.paths import node_dir

    directory = node_dir(home_of(args), default_node(home_of(args)))
    own = load_known(directory).own
    kept = read_options(directory).get("advertise") if not (args.advertise or args.host or args.port) else None
    given = args.advertise or texts([kept] if isinstance(kept, str) else kept)
    outer = tuple(address for address in own if not is_loopback(parse_address(address)[0]))
    return advertised(given, args.port or (parse_address(own[0])[1] if own else PORT)), outer or own


def _fleet(args: argparse.Namespace, cluster: Cluster) -> int:
    from reference_nodes.addresses import into_token
    from reference_nodes.cli.up_command import PORT
    from reference_nodes.joining.join_service import MAX_ADDRESSES
    from reference_nodes.network.interfaces import choose_interfaces, listen_addresses
    from reference_nodes.trust.tokens import FLEET_LIFETIME, TokenPolicy, new_token, store_token

    outside, own = _node_here(args)
    addresses = outside or (own or advertised(listen_addresses(choose_interfaces()), PORT))[:MAX_ADDRESSES]
    token = new_token(cluster, [*map(into_token, addresses)], time.time() + (args.ttl or FLEET_TTL))
    lifetime = timedelta(seconds=args.lifetime) if args.lifetime else FLEET_LIFETIME
    kept = store_token(cluster, token, TokenPolicy(args.roles, args.fleet, lifetime), time.time())
    if args.json:
        print(json.dumps(_token_line(token) | {"fleet": kept.id}))
        return 0
    print(token.encode())
    until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(token.expires))
    where = ", ".join(addresses)
    say(f"this token ($DSDP_TOKEN) admits up to {args.fleet} machine(s) at a time, at {where}, until {until}")
    say(f"`dsdp revoke --fleet {kept.id}` revokes this token and all machines that joined with it")
    return 0


async def _offer(args: argparse.Namespace, cluster: Cluster) -> int:
    from reference_nodes.joining.handler import invite
    from reference_nodes.joining.join import offer
    from reference_nodes.network.interfaces import choose_interfaces

    outside = _node_here(args)[0]
    if args.advertise and args.host and not args.port:
        raise UsageError(
            "--host with --advertise also requires --port: the local port to which the advertised address forwards"
        )
    if outside and not args.port:
        one, note = partial(invite, cluster, outside), "this machine's running node accepts the token on its main port"
    else:
        hosts = args.host or [address for item in choose_interfaces() for address in item.addresses]
        if not hosts:
            raise UsageError("this machine has no address that others could reach; name one with --host")
        for vpn, _ in () if args.host or outside else unused_vpns(hosts):
            print_vpn_hint(vpn, f"dsdp token --host {vpn.addresses[0]}")
        one = partial(offer, cluster, hosts, port=args.port, advertised=outside)
        note = "" if args.port else "behind a firewall, choose an open port with --port"
    show = partial(_show, args=args, note=note)
    for _ in range(args.count):
        _joined(await one(valid_for=float(args.ttl or TTL), on_token=show, roles=args.roles), args)
    return 0


def _token_line(token: JoinToken) -> dict[str, Any]:
    from reference_nodes.addresses import from_token

    addresses = [*map(from_token, token.addresses)]
    return {"event": "token", "token": token.encode(), "expires": token.expires, "addresses": addresses}


def _show(token: JoinToken, args: argparse.Namespace, note: str = "") -> None:
    line = _token_line(token)
    if args.json:
        print(json.dumps(line), flush=True)
        return
    print(f"on the other machine, run:\n\n  dsdp join {line['token']}\n", flush=True)
    left = math.ceil(token.expires - time.time())
    say(f"waiting {left} s for a machine to join at {', '.join(line['addresses'])}; Ctrl-C cancels the token")
    if note:
        say(note)


def _joined(admitted: Admitted, args: argparse.Namespace) -> None:
    from dsdproto.identity import node_id_text

    if args.json:
        line = {
            "event": "joined",
            "name": admitted.name,
            "node": node_id_text(admitted.node_id),
            "address": admitted.address,
        }
        print(json.dumps(line), flush=True)
    else:
        print(f"{admitted.name} joined from {admitted.address}: node {node_id_text(admitted.node_id)}", flush=True)
