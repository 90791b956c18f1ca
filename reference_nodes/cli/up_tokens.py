"""Print the join tokens of ``dsdp up``, and each machine that joins.

This runs only on the machine that holds the certificate authority.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

import trio

from dsdproto.identity import JoinToken
from reference_nodes.cli.serving import json_line
from reference_nodes.cli.up_screen import print_row, stop_hint
from reference_nodes.display.progress import say
from reference_nodes.local.terminal_output import echo

if TYPE_CHECKING:
    from reference_nodes.control.membership import Membership
    from reference_nodes.joining.join import Admitted
    from reference_nodes.node import Node
    from reference_nodes.trust import Cluster


async def issue_join_tokens(
    membership: Membership, args: argparse.Namespace, node: Node, ui_url: str | None = None
) -> None:
    """Issue join tokens until cancelled. ``ui_url`` is the web UI's URL, repeated below each later token."""
    from dsdproto.identity import node_id_text
    from dsdpsystem._install import install_elsewhere
    from reference_nodes.control.join_tokens import follow_node, keep_inviting
    from reference_nodes.control.membership import JOIN_OFFSET

    last: JoinToken | None = None
    install = "" if args.json else await trio.to_thread.run_sync(install_elsewhere, abandon_on_cancel=True)

    def print_token(token: JoinToken) -> None:
        nonlocal last
        text = token.encode()
        if args.json:
            json_line(event="token", token=text, expires=token.expires, addresses=list(token.addresses))
        else:
            moved = last is not None and last.addresses != token.addresses
            why = ["This machine's address changed, so the previous token is invalid."] if moved else []
            echo("", *why, "To add a machine, run this on it:", f"  dsdp up {text}")
            if last is None:
                echo(*f"To install dsdp there, {install}".split("\n"), stop_hint(args))
            elif ui_url is not None:
                print_row("web UI", ui_url)
        last = token

    def print_joined(admitted: Admitted) -> None:
        if args.json:
            node_text = node_id_text(admitted.node_id)
            json_line(event="joined", name=admitted.name, node=node_text, address=admitted.address)
        else:
            echo(f"joined   {admitted.name} from {admitted.address}")

    assert membership.cluster is not None and node.presence is not None
    # Tokens contain this machine's addresses: the advertised ones, or else the node's current ones, which may change.
    if node.config.advertised:
        await keep_inviting(membership.cluster, node.config.advertised, on_token=print_token, on_joined=print_joined)
    else:
        await follow_node(membership.cluster, node.presence, JOIN_OFFSET, on_token=print_token, on_joined=print_joined)


async def suggest_backup(cluster: Cluster, node: Node) -> None:
    """Suggest a backup once in a cluster's life: when a second machine first connects, however it joined."""
    from reference_nodes.trust.backup import REMINDER_FILE, dismiss_reminder
    from reference_nodes.trust.home import local_identities

    home = cluster.directory.parent
    own: set[bytes] = set()
    while not (cluster.directory / REMINDER_FILE).exists():
        peers = {link.peer_id for link in node.links_to()}
        if peers - own:
            own = {identity.node_id for identity in local_identities(home)}
        if peers - own:
            say("note: only this machine can add or revoke members. In case it is lost, run `dsdp backup FILE` now.")
            dismiss_reminder(cluster)
            return
        await node.peers.wait_for_change()
