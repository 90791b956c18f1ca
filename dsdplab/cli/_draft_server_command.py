"""``dsdp bench draft-server``: a draft model behind a server, compared with the same model in a node."""

from __future__ import annotations

import argparse
from importlib.util import find_spec
from typing import Any

from dsdplab.cli._report import print_report
from reference_nodes.cli.options import add_command, add_json, count
from reference_nodes.errors import UsageError

TEMPERATURE = 0.8


def add(kinds: Any) -> None:
    parser = add_command(
        kinds,
        "draft-server",
        run,
        "acceptance rate of a draft server, against a node",
        "Replay the target's responses to one draft model, in a node and behind a server, and compare how often its "
        "first choice is accepted. Then let the server draft in a cluster, and check that the texts are identical.",
        "dsdp bench draft-server\ndsdp bench draft-server --greedy --json",
    )
    option = parser.add_argument
    option("--model", "-m", default="smollm2-1.7b", metavar="MODEL", help="target model (default: %(default)s)")
    option("--draft-model", default="smollm2", metavar="MODEL", help="draft model (default: %(default)s)")
    option("--url", metavar="URL", help="a server that runs the draft model (default: start llama.cpp's)")
    option("--greedy", action="store_true", help=f"use temperature 0 instead of {TEMPERATURE}")
    option("--rounds", type=count(1, 12), default=6, metavar="N", help="number of prompts (default: 6)")
    option("--max-tokens", "-n", type=count(8, 512), default=64, metavar="N", help="tokens per response (default: 64)")
    option("--threads", type=count(1, 1 << 12), default=1, metavar="N", help="threads of the target (default: 1)")
    add_json(parser)


def run(args: argparse.Namespace) -> int:
    from dsdplab.bench._draft_server import bench_draft_server, format_report

    if args.url is None and find_spec("xllamacpp") is None:
        raise UsageError("this benchmark needs a server: pass --url, or install xllamacpp")
    if args.url is not None and not args.url.startswith(("http://", "https://")):
        raise UsageError(f"--url must begin with http:// or https://, but is {args.url!r}")
    temperature = 0.0 if args.greedy else TEMPERATURE
    report = bench_draft_server(
        args.model, args.draft_model, args.url, args.rounds, args.max_tokens, temperature, args.threads
    )
    print_report(args, report, format_report)
    return 0 if report["identical"] else 1
