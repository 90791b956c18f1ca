"""``dsdp sidecar``: supply a cluster's drafts to another inference engine, over local HTTP."""

from __future__ import annotations

import argparse
import os
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dsdproto.registry import Role
from dsdproto.wire.messages import MAX_PROMPT
from reference_nodes.cli.commands import COMMANDS
from reference_nodes.cli.options import add_command, add_json, add_network, add_node, count, home_of
from reference_nodes.cli.runner import run_trio
from reference_nodes.display.progress import say

if TYPE_CHECKING:
    from dsdproto.wire.messages import ModelOffer
    from reference_nodes.config import NodeConfig
    from reference_nodes.running import Node


def add(parsers: Any) -> None:
    parser = add_command(
        parsers,
        "sidecar",
        run,
        COMMANDS["sidecar"],
        "Run next to an inference engine that has the target model. The engine sends token ids over HTTP, and gets "
        "the cluster's draft tokens without waiting. The sidecar loads no weights. If another node runs on this "
        "machine, give the sidecar its own identity. docs/reference/external-engines.md describes the requests.",
        "dsdp sidecar --model smollm2-1.7b\ndsdp sidecar --model ./Qwen3-32B --peer 10.0.0.7:7171",
    )
    parser.add_argument("--model", required=True, help="the engine's model; only its tokenizer is read")
    parser.add_argument(
        "--http",
        default="7190",
        metavar="[HOST:]PORT",
        help="address for the engine; a HOST other than 127.0.0.1 requires an API key (default: %(default)s)",
    )
    parser.add_argument("--api-key", metavar="KEY", help="API key that requests must send; prefer $DSDP_API_KEY")
    parser.add_argument("--api-key-file", type=Path, metavar="FILE", help="read the API key from this file")
    for option, kind, default, text in (
        ("--num-speculative-tokens", count(1, 33), 6, "maximum draft tokens per request and step"),
        ("--max-sessions", count(1, 1025), 32, "maximum open requests"),
        ("--max-context", count(2, MAX_PROMPT + 1), MAX_PROMPT, "maximum tokens per request, prompt included"),
        ("--idle-timeout", count(1, 86401), 120, "seconds without a step after which a request is forgotten"),
        ("--port", count(0, 65536), 0, "port for drafters that dial this node; 0 picks a free one"),
    ):
        parser.add_argument(option, type=kind, default=default, metavar="N", help=f"{text} (default: %(default)s)")
    parser.set_defaults(host=None)
    add_network(parser)
    add_node(parser)
    add_json(parser, "print events as JSON lines")


def run(args: argparse.Namespace) -> int:
    return run_trio(_serve, args)


async def _serve(args: argparse.Namespace) -> int:
    from dsdproto.roles._external_verifier import ExternalVerifier
    from reference_nodes.cli.serving import json_ready, serve
    from reference_nodes.engine.sidecar import Sidecar, sidecar_leader_config
    from reference_nodes.engine.sidecar_http import serve_sidecar
    from reference_nodes.http import HttpOptions, find_key, parse_place
    from reference_nodes.http.base.access import Access
    from reference_nodes.http.transport.server import open_listeners

    host, port = parse_place(args.http)
    http = HttpOptions(port, host, api_key=find_key(args.api_key, args.api_key_file, os.environ))
    config = await _config(args)
    verifier = ExternalVerifier(_offer(args), args.num_speculative_tokens)
    config = replace(config, leader=sidecar_leader_config(verifier, args.max_sessions))
    listeners = await open_listeners(http.host, http.port)
    port = listeners[0].socket.getsockname()[1]
    url = f"http://[{host}]:{port}/drafts" if ":" in host else f"http://{host}:{port}/drafts"

    def ready(node: Node, _: object) -> None:
        if args.json:
            json_ready(node, None, api=url)
        else:
            print(f"serving drafts for {args.model} at {url}; drafters reach this node at {node.address}", flush=True)

    async def serve_http(node: Node) -> None:
        await serve_sidecar(Sidecar(node, verifier, args.idle_timeout), Access(http.api_key), listeners)

    return await serve(config, None, ready, command="sidecar", as_json=args.json, beside=serve_http, seats=verifier)


def _offer(args: argparse.Namespace) -> ModelOffer:
    from dsdpmodels.files.models_store import locate_text
    from dsdpmodels.files.tokens import vocabulary_of
    from dsdproto.wire.messages import ModelOffer

    size, digest = vocabulary_of(locate_text(args.model))
    return ModelOffer(
        role=int(Role.VERIFIER),
        name=f"sidecar-{os.urandom(4).hex()}",  # A unique name keeps the engine's sessions off other verifiers.
        vocabulary_size=size,
        vocabulary_digest=digest,
        max_context=args.max_context,
    )


async def _config(args: argparse.Namespace) -> NodeConfig:
    from reference_nodes.cli.network import serving_places
    from reference_nodes.config import NodeConfig
    from reference_nodes.network.browsing import multicast_fault
    from reference_nodes.trust import load_identity

    identity = load_identity(home_of(args), args.name)
    hosts, interfaces = serving_places(args)
    fault = "" if args.no_mdns or not hosts else await multicast_fault(interfaces)
    if fault:
        say(f"note: {fault} Name the drafters with --peer.")
    return NodeConfig(
        roles=(Role.CLIENT, Role.LEADER, Role.VERIFIER),
        identity=identity,
        name=args.name,
        host=hosts[0] if hosts else None,
        hosts=hosts[1:],
        follow=tuple(args.interface),
        port=args.port,
        peers=tuple(args.peer),
        interfaces=None if args.no_mdns or fault else interfaces,
    )
