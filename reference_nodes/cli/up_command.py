"""``dsdp up``: from nothing to a machine that serves in a cluster."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from reference_nodes.cli._reach import add_advertise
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
    compute_of,
    count,
    home_of,
    roles,
)
from reference_nodes.cli.output import say
from reference_nodes.cli.serve_command import add_http, http_options
from reference_nodes.plain import begin_log
from reference_nodes.up._settings import DEFAULT_MODEL

if TYPE_CHECKING:
    from reference_nodes.http import HttpOptions

MODEL = DEFAULT_MODEL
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
        "good for, and takes that part. After a restart `dsdp up` is enough: it needs no token, and has kept the "
        "options. Ctrl-C leaves.",
        "dsdp up                                      a quick first run, with SmolLM2-135M\n"
        "dsdp up --model smollm2-1.7b:q4              useful answers, in 1.4 GB of memory\n"
        "dsdp up dsdp-join-1-aebagba...               on the next machine, as printed by the first\n"
        "dsdp up --model ./Llama-3.2-1B-Instruct      a model of yours; ORG/NAME: one of the Hugging Face hub\n"
        "dsdp up --roles drafter --draft-model ngram  no measuring: this part",
    )
    parser.add_argument(
        "token", nargs="?", metavar="TOKEN", help="what `dsdp up` or `dsdp token` printed elsewhere, or $DSDP_TOKEN"
    )
    parser.add_argument("--model", "-m", metavar="MODEL", help=f"the target (default: the cluster's, else {MODEL})")
    parser.add_argument("--draft-model", metavar="MODEL", help="what this machine drafts with (default: by measuring)")
    parser.add_argument("--roles", type=roles, help="of leader, verifier, drafter, voter (default: by measuring)")
    parser.add_argument(
        "--read-prompts",
        action="store_true",
        help="also hold some layers of the model, and help with the prefill of long prompts; roles then stay fixed",
    )
    add_node(parser)
    parser.add_argument(
        "--port",
        type=count(1, (1 << 16) - 2),
        default=PORT,
        help="port for other nodes and for phones; newcomers are awaited at the two above it (default: %(default)s)",
    )
    add_advertise(parser)
    add_network(parser)
    add_http(parser)
    add_audit(parser)
    parser.add_argument("--no-http", action="store_true", help="no page and no API")
    parser.add_argument(
        "--unattended", action="store_true", help="for services: print no secrets, so no token and no key of the page"
    )
    add_compute(parser)
    add_room(parser)
    parser.add_argument(
        "--forget",
        action="append",
        default=[],
        metavar="NAME",
        help="drop an option that an earlier start has kept, such as max-context or no-http, or `all`; may be repeated",
    )
    add_json(parser, "print JSON lines: ready, token, joined, guest, phone, and one for each link that comes or goes")


def run(args: argparse.Namespace) -> int:
    from reference_nodes.cli._enrolling import good_identity, token_in_environment
    from reference_nodes.cli._up_options import Options

    begin_log("WARNING", "%(levelname)s %(name)s: %(message)s")
    # A token in the environment is there at each start, and a machine that has joined begins as before.
    standing = token_in_environment()
    if args.token is None and standing is not None and not good_identity(home_of(args), args.name, standing):
        args.token = standing
    options = Options(args, _check)
    with options.tried():
        _tell_unused_key(args)
        return start(args, _http(args), options.took)


def start(args: argparse.Namespace, http: HttpOptions | None, took: Callable[[], None]) -> int:
    """Serve until stopped, and return the exit code. The import is deferred to keep ``--help`` quick."""
    from reference_nodes.cli import _up_start

    return _up_start.start(args, http, took)


def _check(args: argparse.Namespace) -> None:
    """Raises what is wrong with the options, as far as that is known before a token is spent or a model fetched."""
    from reference_nodes.cli.network import serving_places

    compute_of(args)
    serving_places(argparse.Namespace(host=None, interface=args.interface))
    if args.no_http and args.http is not None:
        raise UsageError("--http and --no-http contradict each other")
    if args.no_http and getattr(args, "remember", None):
        raise UsageError("--remember is for answers to the page and the API, and --no-http forbids those")
    if args.no_http and getattr(args, "public_url", None) is not None:
        raise UsageError("--public-url is for the page of phones, and --no-http forbids that")
    if not args.no_http:
        http_options(argparse.Namespace(**vars(args) | {"http": args.http or str(HTTP_PORT)}))


def _tell_unused_key(args: argparse.Namespace) -> None:
    """Who sets a new key in the environment believes that the old one is void."""
    from reference_nodes.http.options import KEY_VARIABLE

    for name in ("api_key", "api_key_file"):
        if KEY_VARIABLE in os.environ and getattr(args, name) is not None and name not in args.typed:
            option = name.replace("_", "-")
            say(f"note: ${KEY_VARIABLE} is not used, since --{option} is kept; `--forget {option}` drops that")


def _http(args: argparse.Namespace) -> HttpOptions | None:
    """The HTTP side is open unless it was forbidden, or its packages are missing and nobody asked for it."""
    from importlib.util import find_spec

    from reference_nodes.cli.packages import missing_text
    from reference_nodes.up.admission import PAGE_OFFSET

    if args.no_http:
        return None
    if args.http is None:
        missing = next((name for name in ("starlette", "h11") if find_spec(name) is None), None)
        if missing is not None:
            say(f"note: no page and no API: {missing_text(missing)}")
            return None
        args.http = str(HTTP_PORT)
    options = http_options(args)
    return options and replace(options, join_command="dsdp up", join_port=args.port + PAGE_OFFSET)
