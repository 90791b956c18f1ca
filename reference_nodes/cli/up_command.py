"""``dsdp up``: from nothing to a machine that serves in a cluster."""

from __future__ import annotations

import argparse
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from reference_nodes.cli._up_start import MODEL, start
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import (
    UsageError,
    add_audit,
    add_command,
    add_compute,
    add_json,
    add_network,
    add_node,
    add_room,
    count,
    roles,
)
from reference_nodes.cli.output import say
from reference_nodes.cli.serve_command import add_http, http_options
from reference_nodes.plain import begin_log

if TYPE_CHECKING:
    from reference_nodes.http import HttpOptions

PORT = 7171
HTTP_PORT = 7180


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "up",
        run,
        COMMANDS["up"],
        "Serve in a cluster with all that it takes. The first machine begins the cluster, fetches the model, opens a "
        "page and OpenAI's API, and prints the line for the next machine; that one joins, measures what it would be "
        "good for, and takes that part. After a restart `dsdp up` is enough, without a token. Ctrl-C leaves.",
        "dsdp up                                      a quick first run, with SmolLM2-135M\n"
        "dsdp up --model smollm2-1.7b:q4              useful answers, in 1.4 GB of memory\n"
        "dsdp up dsdp-join-1-aebagba...               on the next machine, as printed by the first\n"
        "dsdp up --model ./Llama-3.2-1B-Instruct      a model of yours; ORG/NAME: one of the Hugging Face hub\n"
        "dsdp up --roles drafter --draft-model ngram  no measuring: this part",
    )
    parser.add_argument("token", nargs="?", metavar="TOKEN", help="what `dsdp up` or `dsdp token` printed elsewhere")
    parser.add_argument("--model", "-m", metavar="MODEL", help=f"the target (default: the cluster's, else {MODEL})")
    parser.add_argument("--draft-model", metavar="MODEL", help="what this machine drafts with (default: by measuring)")
    parser.add_argument("--roles", type=roles, help="of leader, verifier, drafter, voter (default: by measuring)")
    add_node(parser)
    parser.add_argument(
        "--port",
        type=count(1, (1 << 16) - 2),
        default=PORT,
        help="port for other nodes; newcomers are awaited at the two above it (default: %(default)s)",
    )
    add_network(parser)
    add_http(parser)
    add_audit(parser)
    parser.add_argument("--no-http", action="store_true", help="no page and no API")
    parser.add_argument(
        "--unattended", action="store_true", help="for services: print no secrets, so no token and no key of the page"
    )
    add_compute(parser)
    add_room(parser)
    add_json(parser, "print JSON lines: ready, token, joined, and one for each link that comes or goes")


def run(args: argparse.Namespace) -> int:
    begin_log("WARNING", "%(levelname)s %(name)s: %(message)s")
    http = _http(args)
    return start(args, http, lambda: None)


def _http(args: argparse.Namespace) -> HttpOptions | None:
    """The HTTP side is open unless it was forbidden, or its packages are missing and nobody asked for it."""
    from importlib.util import find_spec

    from reference_nodes.cli.packages import missing_text
    from reference_nodes.up.admission import PAGE_OFFSET

    if args.no_http:
        if args.http is not None:
            raise UsageError("--http and --no-http contradict each other")
        return None
    if args.http is None:
        missing = next((name for name in ("starlette", "h11") if find_spec(name) is None), None)
        if missing is not None:
            say(f"note: no page and no API: {missing_text(missing)}")
            return None
        args.http = str(HTTP_PORT)
    options = http_options(args)
    return options and replace(options, join_command="dsdp up", join_port=args.port + PAGE_OFFSET)
