"""Dial state plane connections, which transfer KV caches, to verifiers with known addresses (SPEC.md, ST-8, ST-13)."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from dsdproto.effects import Unreached
from dsdproto.errors import NodeError
from dsdproto.identity import node_id_text
from reference_nodes.network.happy_eyeballs import first_success
from reference_nodes.network.peers import Dial, Peers, dial_node
from reference_nodes.network.transport import Opened

log = logging.getLogger("dsdp.state")


class StateLinks:
    """Opens this node's outgoing state plane connections.

    :param dial: opens a state plane stream.
    :param post: called when a node cannot be reached.
    """

    def __init__(
        self, peers: Peers, dial: Dial, post: Callable[[Unreached], Awaitable[None]], nursery: trio.Nursery
    ) -> None:
        self._peers = peers
        self._dial = dial
        self._post = post
        self._nursery = nursery

    def reach(self, node_id: bytes) -> None:
        """Connect to a node, in the background."""
        self._nursery.start_soon(self._reach, node_id)

    async def _reach(self, node_id: bytes) -> None:
        def report(error: NodeError) -> None:
            log.info("cannot get the KV cache from %s: %s", node_id_text(node_id), error)

        addresses = self._peers.addresses(node_id)
        if winner := await first_success(addresses, partial(dial_node, self._dial, node_id), report, Opened.discard):
            (host, port), opened = winner
            link = await self._peers.run_link(opened, True, f"{host}:{port}", node_id)
            if link.lived:  # The handshake succeeded.
                return  # the link has already reported its own end
        if not addresses:
            log.info("cannot get the KV cache from %s: its address is not known here", node_id_text(node_id))
        with contextlib.suppress(trio.BrokenResourceError):  # the node has shut down
            await self._post(Unreached(node_id))
