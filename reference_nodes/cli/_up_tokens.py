"""The tokens that ``dsdp up`` prints, and the word about each machine that joins with one."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from dsdproto.identity import JoinToken
from reference_nodes.cli.serving import json_line

if TYPE_CHECKING:
    from reference_nodes.joining.join import Admitted
    from reference_nodes.node import Node
    from reference_nodes.up.admission import Place


async def await_newcomers(place: Place, args: argparse.Namespace, node: Node) -> None:
    from dsdproto.identity import node_id_text
    from reference_nodes.node import announced_hosts
    from reference_nodes.up.admission import JOIN_OFFSET
    from reference_nodes.up.desk import keep_open

    def show(token: JoinToken) -> None:
        text = token.encode()
        if args.json:
            json_line(event="token", token=text, expires=token.expires, addresses=list(token.addresses))
        else:
            print(f"\non the next machine, run:\n\n  dsdp up {text}\n", flush=True)

    def greet(admitted: Admitted) -> None:
        if args.json:
            node_text = node_id_text(admitted.node_id)
            json_line(event="joined", name=admitted.name, node=node_text, address=admitted.address)
        else:
            print(f"joined   {admitted.name} from {admitted.address}", flush=True)

    assert place.cluster is not None and node.port is not None
    hosts = announced_hosts(node.config)
    await keep_open(place.cluster, hosts, node.port + JOIN_OFFSET, on_token=show, on_joined=greet)
