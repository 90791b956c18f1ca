"""``dsdp doctor``: says why no peer is visible."""

from __future__ import annotations

import argparse
import dataclasses
import json
import re
from typing import TYPE_CHECKING, Any

from dsdproto.errors import NodeError
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.details import with_details
from reference_nodes.cli.engine_report import gpu_findings
from reference_nodes.cli.options import add_command, add_json, add_node, address, home_of, seconds
from reference_nodes.cli.output import Painter
from reference_nodes.cli.runner import run_trio
from reference_nodes.cluster.status_view import StatusView, names_in, short, trusted_fields
from reference_nodes.display.progress import say
from reference_nodes.local.terminal_output import one_line
from reference_nodes.paths import CLIENT_NAME, node_dir

if TYPE_CHECKING:
    from reference_nodes.cli.diagnose import Finding

MARKS = {
    "ok": ("ok", "\x1b[32m"),
    "info": ("--", "\x1b[2m"),
    "warning": ("??", "\x1b[33m"),
    "error": ("!!", "\x1b[31m"),
}


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "doctor",
        run,
        COMMANDS["doctor"],
        "Check this machine's identity, its network interfaces and its connections to other nodes, and suggest a fix "
        "for each problem. Changes nothing. The exit code is 1 if a check fails.",
        "dsdp doctor\ndsdp doctor --interface eth0\ndsdp doctor --peer 192.168.1.5:7171",
    )
    add_node(parser)
    parser.add_argument(
        "--peer",
        action="append",
        default=[],
        type=address,
        metavar="HOST:PORT",
        help="address of a node that should be reachable; may be repeated",
    )
    parser.add_argument(
        "--interface",
        action="append",
        default=[],
        metavar="IF",
        help="network interface to check; may be repeated (default: those that a node would use)",
    )
    parser.add_argument(
        "--seconds",
        type=seconds,
        default=3.0,
        metavar="S",
        help="seconds to listen for other nodes (default: %(default)s)",
    )
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    return run_trio(_diagnose, args)


async def _notices(args: argparse.Namespace, host: str, port: int, documents: list[StatusView]) -> list[Finding]:
    """What a node says is wrong around it; nothing from one that does not tell. Its document joins ``documents``."""
    from reference_nodes.cli.asking import ask_status
    from reference_nodes.cli.diagnose import Finding, Severity
    from reference_nodes.trust import load_identity

    where = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    name = CLIENT_NAME if node_dir(home_of(args), CLIENT_NAME).exists() else args.name
    try:
        document = trusted_fields(StatusView(await ask_status(where, load_identity(home_of(args), name))))
    except NodeError:
        return []
    documents.append(document)
    who = names_in(document).get(document["node"].text, where)
    said = [(notice["code"].text, notice["text"].text, notice["advice"].text) for notice in document["notices"]]
    if trouble := document["up"]["trouble"].text:
        said.append(("model-cannot-be-held", trouble, ""))
    return [Finding(code, Severity.WARNING, f"{who} says: {text}", advice) for code, text, advice in said]


def _with_names(text: str, names: dict[str, str]) -> str:
    """Findings speak of nodes by their short ids, since a name is known only once a node has answered."""
    called = {short(node): name for node, name in names.items()}
    return re.sub(r"(?<= is )\w+(?= \()|^\w+(?= announces )", lambda found: called.get(found[0], found[0]), text)


async def _diagnose(args: argparse.Namespace) -> int:
    from reference_nodes.cli.diagnose import Severity, diagnose
    from reference_nodes.node import parse_address

    if not args.json:
        say(f"listening for about {2 * args.seconds:g} s ...")
    documents: list[StatusView] = []
    findings = await diagnose(
        home_of(args),
        args.name,
        interfaces=args.interface,
        peers=[parse_address(peer) for peer in args.peer],
        seconds=args.seconds,
        ask=lambda host, port: _notices(args, host, port, documents),
    )
    findings += gpu_findings()
    wrong = sum(finding.severity is Severity.ERROR for finding in findings)
    if args.json:
        print(json.dumps({"findings": [dataclasses.asdict(finding) for finding in findings], "errors": wrong}))
        return 1 if wrong else 0
    painter, names = Painter(), names_in(*documents)
    for finding in findings:
        mark, colour = MARKS[finding.severity.value]
        told = "\n    ".join(map(one_line, filter(None, (_with_names(finding.text, names), finding.advice))))
        print(f"{painter.paint(mark, colour)}  {with_details(told)}")
    return 1 if wrong else 0
