"""The endpoint that issues a join token for another machine, like ``dsdp token``."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import trio
from starlette.requests import Request as Http
from starlette.types import Receive, Scope, Send

from dsdproto.errors import NodeError
from dsdproto.identity import JoinToken, short_node_id
from reference_nodes.config import NodeConfig
from reference_nodes.http.base.asgi import ClientGone, Sender, error_response, read_body, while_connected
from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.base.options import EVERYWHERE, usual_addresses
from reference_nodes.http.base.service import Service
from reference_nodes.http.completion.chunks import event
from reference_nodes.joining.handler import invite
from reference_nodes.joining.join import Admitted, offer
from reference_nodes.node import announced_hosts, places_of
from reference_nodes.paths import cluster_dir
from reference_nodes.trust import load_cluster

VALID_SECONDS = 600.0


class JoinTokenEndpoint:
    """Streams the join ``command`` for the other machine with its ``expires`` time, then ``joined`` or ``error``.

    The token becomes invalid as soon as the client disconnects.
    """

    def __init__(self, service: Service) -> None:
        self._service = service
        self._is_offering = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        http, sender = Http(scope, receive), Sender(send)
        try:
            await read_body(http)
        except ClientGone:
            return
        await while_connected(receive, lambda: self._invite(scope, receive, sender))

    async def _invite(self, scope: Scope, receive: Receive, sender: Sender) -> None:
        join = self._service.options.join_command
        send_token, tokens = trio.open_memory_channel[JoinToken](1)
        fault: NodeError | ApiError | None = None

        async def wait_for_join() -> None:
            nonlocal fault
            with send_token:
                try:
                    joined.append(await self._offer(send_token.send_nowait))
                except (NodeError, ApiError) as error:
                    fault = error

        joined: list[Admitted] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_for_join)
            async for token in tokens:
                await sender.begin_events()
                await sender.more(event({"command": f"{join} {token.encode()}", "expires": token.expires}))
        if fault is None:
            (node,) = joined
            await sender.end(event({"joined": {"name": node.name, "node": short_node_id(node.node_id)}}))
            return
        error = fault if isinstance(fault, ApiError) else ApiError(409, str(fault), code=fault.code)
        if sender.begun:
            await sender.end(event(error.document))
        else:
            await error_response(error)(scope, receive, sender)

    async def _offer(self, on_token: Callable[[JoinToken], None]) -> Admitted:
        """Issue a token and wait for a node to join. Raises :class:`ApiError`, and errors from the CA or the join."""
        config, options = self._service.node.config, self._service.options
        if options.home is None:
            raise ApiError(409, "This node has no access to the cluster's certificate authority.", code="no_cluster")
        cluster = load_cluster(cluster_dir(options.home))
        if config.identity is None or config.identity.cluster_id != cluster.cluster_id:
            text = "The certificate authority on this machine belongs to another cluster than this node."
            raise ApiError(409, text, code="other_cluster")
        if config.advertised:
            return await invite(cluster, config.advertised, valid_for=VALID_SECONDS, on_token=on_token)
        if self._is_offering and options.join_port:  # The port serves one token at a time.
            text = "Another tab or window is showing a join command. Use that one, or close its dialog and try again."
            raise ApiError(409, text, code="busy")
        self._is_offering = True
        try:
            return await offer(
                cluster, reachable(config), port=options.join_port, valid_for=VALID_SECONDS, on_token=on_token
            )
        finally:
            self._is_offering = False


def reachable(config: NodeConfig) -> list[str]:
    """Return the addresses at which a joining node can reach this machine: those that its node listens on."""
    hosts = announced_hosts(replace(config, host=None, hosts=places_of(config).hosts))
    if not hosts or set(hosts) & set(EVERYWHERE):
        return usual_addresses()
    return list(hosts)
