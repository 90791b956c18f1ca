"""``dsdp status``: whether all is well and who helps how much; with ``-v`` the links and counters of each node."""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import trio

from reference_nodes._display.overview import Overview
from reference_nodes._display.status_view import StatusView, names_in
from reference_nodes.cli._details import in_words
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_network, add_node, client_name, home_of
from reference_nodes.cli.output import figures, say
from reference_nodes.cli.runner import run_trio
from reference_nodes.errors import NodeError
from reference_nodes.plain import plain

if TYPE_CHECKING:
    from reference_nodes.trust import NodeIdentity

LISTEN_SECONDS = 2.0
SHORT = 9
WORDS = {
    "nodes": "draft tokens",
    "displaced": "computed twice",
    "changeovers": "moved to another verifier",
    "finished": "answered",
    "paces": "verifiers measured",
}
"""What the fields of the status document are called here, where their names say little."""


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "status",
        run,
        COMMANDS["status"],
        "Say whether the model answers, what is wrong, and what each machine brings. It asks every node that announces "
        "itself, or those given with --peer.",
        "dsdp status\ndsdp status -v\ndsdp status --peer 192.168.1.5:7171\ndsdp status --json | jq .nodes[].links",
    )
    add_node(parser, client=True)
    add_network(parser)
    parser.add_argument(
        "--verbose", "-v", action="store_true", help="also this machine's identity, and each node's links and counters"
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    return run_trio(_status, args)


async def _status(args: argparse.Namespace) -> int:
    from dsdproto.identity import node_id_text
    from reference_nodes.trust import load_identity

    identity = load_identity(home_of(args), client_name(args))
    nodes = await nodes_found(args, identity)
    identity.check_membership()
    failed = any(node["error"] and node["error"]["code"].text != "own-node" for node in map(StatusView, nodes))
    own = {
        "node": node_id_text(identity.node_id),
        "name": identity.name,
        "cluster": identity.cluster_id.hex(),
        "expires": identity.expires.isoformat(),
        "identity": str(identity.directory),
    }
    if args.json:
        print(json.dumps({"identity": own, "nodes": nodes}))
    elif args.verbose:
        print(f"{overview_text(nodes)}\n\nidentity")
        print(figures({key: own[key] for key in ("name", "node", "cluster", "expires")}))
        for node in nodes:
            print(_counters(node))
    else:
        print(f"{overview_text(nodes)}\n\ncluster {own['cluster']}; `dsdp status -v` adds node ids and counters")
    return 1 if failed else 0


def overview_text(nodes: list[dict[str, Any]]) -> str:
    """What ``dsdp status`` begins with, from what :func:`nodes_found` gives."""
    overview = Overview(nodes)
    closing = filter(None, (*overview.speed(), overview.survival()))
    blocks = "\n  ".join(overview.lines()), figures(overview.parts()), "\n".join(closing)
    return in_words("\n\n".join(filter(None, blocks)))


async def nodes_found(args: argparse.Namespace, identity: NodeIdentity) -> list[dict[str, Any]]:
    """Status documents of the nodes given with ``--peer``, or of those that announce themselves or that this machine's
    node knows. One that was given or is announced, and does not answer, has an ``error``.
    """
    from reference_nodes.cli._known_nodes import with_known

    async def asked() -> list[dict[str, Any]]:
        addresses = list(args.peer) or ([] if args.no_mdns else await _announced(args, identity))
        found = [await _ask(address, identity) for address in addresses]
        return [each for each in found if args.peer or StatusView(each)["error"]["code"].text != "revoked"]

    return await (asked() if args.peer else with_known(identity, asked, LISTEN_SECONDS))


async def _announced(args: argparse.Namespace, identity: NodeIdentity) -> list[str]:
    """Addresses of the nodes of our cluster that announce themselves now."""
    from reference_nodes.cli.network import looking_places
    from reference_nodes.network.discovery import Found, Lost, MulticastUnavailable, browse, open_multicast
    from reference_nodes.network.interfaces import choose_interfaces

    found: dict[str, str] = {}
    try:
        async with (
            open_multicast(choose_interfaces(looking_places(args, identity))) as multicast,
            browse(multicast, identity.cluster_id) as events,
        ):
            with trio.move_on_after(LISTEN_SECONDS):
                async for event in events:
                    if isinstance(event, Found):
                        host = event.peer.addresses[0]
                        found[event.peer.service] = f"{f'[{host}]' if ':' in host else host}:{event.peer.port}"
                    elif isinstance(event, Lost):
                        found.pop(event.peer.service, None)
    except MulticastUnavailable as error:
        say(f"note: {error}")
    return sorted(found.values())


async def _ask(address: str, identity: NodeIdentity) -> dict[str, Any]:
    from reference_nodes.cli.asking import ask_status

    try:
        return {"asked_at": address, **await ask_status(address, identity)}
    except NodeError as error:
        return {"asked_at": address, "error": {"code": error.code, "text": str(error)}}


def _counters(node: dict[str, Any]) -> str:
    """No status document is normative: that of another program may have other fields and types."""
    try:
        return _text(node)
    except (LookupError, TypeError, ValueError, AttributeError, OverflowError):
        address = StatusView(node)["asked_at"].text
        return f"\n{address}\n  its document has a form that is not known here; --json shows it"


def _text(node: dict[str, Any]) -> str:
    if "error" in node:
        return f"\n{plain(node['asked_at'])}\n{figures({_why(node['error']): node['error']['text']})}"
    rows: dict[str, Any] = {
        "node": node["node"],
        "serves": ", ".join(node["roles"]),
        "models": ", ".join(map(_model, node["models"])) or "-",
        "up for": f"{node['uptime_s']:.0f} s",
    }
    for section in ("leader", "voter", "verifier", "drafter"):
        if section in node:
            rows[section] = ", ".join(_counts(node[section]))
    rows |= _layers(node)
    for pace in node.get("leader", {}).get("paces", ()):
        if pace["speedup"] is not None or pace["resting"]:
            rows[f"drafts at {short(pace['verifier'])}"] = _pace_text(pace["speedup"], pace["resting"])
    if (audits := node.get("leader", {}).get("audits", {})).get("share"):
        rows["checks"] = _audits_text(audits)
    for session in node.get("voter", {}).get("sessions", ()):
        rows[f"votes {session['session'][:8]}"] = (
            f"view {session['view']} of {short(session['leader'])}, {session['state']}, "
            f"committed {session['committed']}, log ends at {session['end']}, lag {session['lag']}"
        )
    for session in node.get("leader", {}).get("sessions", ()):
        if "quorum" in session:
            rows[f"leads {session['session'][:8]}"] = _members_text(session["quorum"])
    for link in node["links"]:
        wire, who = link["wire_bytes"], f"{link['machine']}: " if link.get("machine") else ""
        rows[f"link {link['link']}"] = (
            f"{who}{', '.join(link['roles'])} {', '.join(link['models'])} at {link['address']}, "
            f"{wire['received']} bytes in, {wire['sent']} out"
        )
    for peer in node["dialing"]:
        rows[f"dialing {peer['peer']}"] = peer["error"] or "no answer yet"
    for number, notice in enumerate(node.get("notices", ()), 1):
        rows[f"notice {number}"] = f"{notice['text']} {notice['advice']}"
    if why := StatusView(node)["up"]["why"].text:
        rows["why this part"] = why
    name = names_in(StatusView(node)).get(node["node"], node["name"])
    return plain(f"\n{name} at {node['asked_at']}\n") + figures(rows)


def _layers(node: dict[str, Any]) -> dict[str, str]:
    """Who holds what of a target that lies on several machines."""
    rows = {}
    if group := node.get("group"):
        rows[_range(group["here"])] = f"of {group['model']}, which has {group['layers']}: here"
        for other in group["others"]:
            rows[_range(other["layers"])] = other["machine"] + ("" if other["ready"] else ", which makes room for them")
        if group["missing"]:
            rows["missing"] = group["missing"]
    if stage := node.get("stage"):
        head = "waits for a head" if stage["head"] is None else f"for {short(stage['head'])}"
        rows[_range(stage["layers"])] = f"of {stage['model']}: {head}, {stage['rows']} rows computed"
    return rows


def _range(layers: list[int]) -> str:
    return f"layers {layers[0]}-{layers[1] - 1}"


def _why(error: dict[str, str]) -> str:
    return "this node" if error["code"] == "own-node" else "no answer"


def _model(item: dict[str, Any]) -> str:
    from dsdpmodels.base import NOT_IDENTICAL

    promise = f"; {NOT_IDENTICAL}" if item.get("bit_identical") is False else ""
    return f"{item['name']} ({item['role']}{promise})"


def _members_text(ballot: dict[str, Any]) -> str:
    members = ", ".join(
        f"{short(member['node'])} {member['voted'] if member['enlisted'] else 'away'}" for member in ballot["members"]
    )
    return f"view {ballot['view']}, height {ballot['height']}, committed {ballot['committed']}; voters at: {members}"


def _audits_text(audits: dict[str, Any]) -> str:
    """How many answers were checked, and of whom."""
    told = f"{100 * audits['share']:g} % of the answers by another verifier, {audits['waiting']} wait"
    if audits["left_out"]:
        told += f", {audits['left_out']} were left out"
    for each in audits["verifiers"]:
        found = f"wrong {'once' if each['wrong'] == 1 else str(each['wrong']) + ' times'}" if each["wrong"] else ""
        found = found or (f"{each['contradicted']} contradicted" if each["contradicted"] else "all well")
        told += f"; {short(each['node'])}: {each['checked']} checked, {found}"
    return told


def short(node: str) -> str:
    """The beginning of a node id's text, which is enough to tell nodes apart."""
    return node[:SHORT]


def _pace_text(speedup: float | None, resting: bool) -> str:
    """What drafts bring. While drafters rest, an older figure above 1 would say the opposite of the rest."""
    if speedup is None or (resting and speedup >= 1.0):
        return "being measured: drafters rest for a few rounds" if resting else "being measured"
    told = f"{speedup:.1f} times the target alone (estimated)"
    return f"{told}; drafters rest, since the target is faster without them" if resting else told


def _counts(section: dict[str, Any]) -> Iterator[str]:
    """What a part of the node has done, in words; what does not hold is left out."""
    for key, value in section.items():
        name = WORDS.get(key, key.replace("_", " "))
        if value is True:
            yield name
        elif value is not None and value is not False and not isinstance(value, dict):
            yield f"{name} {_count(value)}"


def _count(value: Any) -> Any:
    return len(value) if isinstance(value, list) else value
