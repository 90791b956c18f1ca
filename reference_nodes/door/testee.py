"""A reference node as conformance/IMPLEMENTERS.md asks for one: ``python -m reference_nodes.door.testee``.

Every role but the client's is what ``dsdp serve`` runs as well. A client opens one session on every link whose peer has
the role leader: under `quorum` where that peer votes too, else `solo`. Prints one JSON line when it is ready, and one
for each session that is over; ends when stdin ends.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path

import trio

from dsdproto.errors import NodeError
from dsdproto.identity import node_id_text
from dsdproto.registry import Role
from dsdpsystem._stdin import stdin_ended
from reference_nodes.addresses import peer_fault
from reference_nodes.client import NoLeader, SessionFailed, open_session
from reference_nodes.door.verbs import TARGET, contract_of, held, leaders
from reference_nodes.door.weights import share_sample_files
from reference_nodes.network.link import Link
from reference_nodes.node import Node, NodeConfig, open_node
from reference_nodes.trust import read_identity

PATIENCE = 8.0
"""Seconds without a token after which an interrupted session is given up."""


async def run(config: NodeConfig, target: str) -> None:
    """Until stdin ends. Raises what :func:`reference_nodes.node.open_node` raises."""
    async with open_node(config) as node, trio.open_nursery() as nursery:
        share_sample_files(node)
        print(json.dumps({"event": "ready", "port": node.port, "node": node_id_text(node.node_id)}), flush=True)
        if Role.CLIENT in config.roles:
            nursery.start_soon(_ask_everybody, node, target, nursery)
        await stdin_ended()
        nursery.cancel_scope.cancel()


async def _ask_everybody(node: Node, target: str, nursery: trio.Nursery) -> None:
    async for link in leaders(node):
        nursery.start_soon(_ask, node, link, target)


async def _ask(node: Node, link: Link, target: str) -> None:
    """One session with the leader behind ``link``."""
    assert link.peer is not None
    contract = contract_of({}, target, quorum=Role.VOTER in link.peer.roles)
    try:
        async with open_session(node, contract, leader=link.peer_id, patience=PATIENCE) as session:
            done = await session.finish()
            report = {"finish": int(done.finish), "tokens": list(session.tokens)}
    except SessionFailed as error:
        report = {"failed": error.failure.text, "clause": error.failure.clause}
    except NoLeader as error:
        report = {"failed": str(error), "clause": ""}
    print(json.dumps({"event": "session", **report}), flush=True)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser("python -m reference_nodes.door.testee", description=__doc__.partition("\n")[0])
    parser.add_argument("--roles", required=True, help="comma-separated: client,leader,drafter,verifier,voter,stage")
    parser.add_argument("--identity", required=True, type=Path, help="directory that `dsdp-conformance issue` wrote")
    parser.add_argument("--target", default=TARGET, help="TM-1 target model (default: %(default)s)")
    parser.add_argument("--draft", default=f"{TARGET},a=52429,d=1", help="TM-1 draft model (default: %(default)s)")
    parser.add_argument("--port", type=int, default=0, help="port to listen on at 127.0.0.1 (default: any free port)")
    parser.add_argument("--peer", action="append", default=[], help="HOST:PORT to dial; may be repeated")
    options = parser.parse_args(arguments)
    for fault in filter(None, map(peer_fault, options.peer)):
        parser.error(f"argument --peer: {fault}")
    try:
        roles = tuple(sorted({Role[name.strip().upper()] for name in options.roles.split(",")}))
    except KeyError as error:
        parser.error(f"unknown role {error}")
    try:
        config = NodeConfig(
            roles=roles,
            identity=read_identity(options.identity),
            **held(roles, options.target),
            draft=options.draft if Role.DRAFTER in roles else None,
            draft_for=options.target if Role.DRAFTER in roles else None,
            port=options.port,
            peers=tuple(options.peer),
        )
        trio.run(run, config, options.target)
    except NodeError as error:
        print(error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
