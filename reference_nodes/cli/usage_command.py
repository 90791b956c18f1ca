"""``dsdp usage``: show who has used the cluster's HTTP API, and how much."""

from __future__ import annotations

import argparse
import json
from typing import Any

from reference_nodes.callers.usage import DAYS, UsageLog, combine
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_network, add_node, client_name, home_of
from reference_nodes.cli.output import table
from reference_nodes.cli.runner import run_trio
from reference_nodes.cluster.status_view import StatusView
from reference_nodes.display.progress import say
from reference_nodes.errors import UsageError
from reference_nodes.local.terminal_output import plain

COLUMNS = ("key", "model", "requests", "prompt tokens", "generated tokens", "mean wait")


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "usage",
        run,
        COMMANDS["usage"],
        f"Show the requests, tokens and mean time to the first token of each key and model, for the last {DAYS} days. "
        "This covers the HTTP APIs and the web UI of this machine and of all that are reachable.",
        "dsdp usage\ndsdp usage --today --json",
    )
    parser.add_argument("--today", action="store_true", help="count only since midnight UTC")
    add_json(parser)
    add_network(parser)
    add_node(parser, client=True)


def run(args: argparse.Namespace) -> int:
    from dsdproto.identity import node_id_text
    from reference_nodes.cli.status_command import nodes_found
    from reference_nodes.network.known_members import known_members
    from reference_nodes.trust import load_identity, read_identity

    identity = load_identity(home_of(args), client_name(args))
    if identity.roles is not None:
        raise UsageError("this machine joined with limited roles; run `dsdp usage` on one that has all roles")
    nodes = [each for each in map(StatusView, run_trio(nodes_found, args, identity)) if not each["error"]]
    identity.check_membership()
    summaries: dict[str, list[Any]] = {each["node"].text: [row.value for row in each["usage"]] for each in nodes}
    for directory in identity.directory.parent.glob("*/"):  # A stopped node of this machine has left its counts.
        if stored := UsageLog(directory).summary():
            summaries.setdefault(node_id_text(read_identity(directory, check=False).node_id), stored)
    for node, name in known_members(identity).items():
        if node not in summaries:
            say(f"note: {name or node[:13]} is not reachable, so its requests are not counted")
    period = "today" if args.today else "month"
    rows = combine(row for summary in summaries.values() for row in summary)
    rows = [{"key": each["key"], "model": each["model"], **each[period]} for each in rows if each[period]["requests"]]
    if args.json:
        print(json.dumps(rows))
    else:
        print(table(COLUMNS, list(map(_cells, rows))) if rows else "no requests yet")
    return 0


def _cells(row: dict[str, Any]) -> tuple[str, ...]:
    counts = (f"{row[name]:,}" for name in ("requests", "prompt_tokens", "generated_tokens"))
    return plain(row["key"]), plain(row["model"]), *counts, f"{row['wait_ms'] / row['requests'] / 1000:.2f} s"
