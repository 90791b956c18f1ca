"""Keep a join token available while a node runs. When one is used or expires, a new one is issued."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count

import trio

from dsdproto._durations import backoff
from dsdproto.errors import NodeError
from dsdproto.identity import JoinToken
from reference_nodes.joining.handler import invite
from reference_nodes.joining.join import Admitted, OfferEnded, offer
from reference_nodes.network.interfaces import is_loopback
from reference_nodes.network.presence import LOOK_EVERY, Presence
from reference_nodes.polling import next_poll
from reference_nodes.trust import Cluster

log = logging.getLogger("dsdp.join")

RETRY_BACKOFF_S = (10.0, 600.0)
TOKEN_SECONDS = 86400.0
"""Seconds until an unused token is replaced."""


async def keep_open(
    cluster: Cluster,
    hosts: Sequence[str],
    port: int,
    *,
    on_token: Callable[[JoinToken], None],
    on_joined: Callable[[Admitted], None],
) -> None:
    """Run a join service until cancelled. If it cannot listen, log that and return; the node keeps running."""
    await _offer_repeatedly(
        partial(offer, cluster, hosts, port=port, valid_for=TOKEN_SECONDS, on_token=on_token), on_joined
    )


async def keep_inviting(
    cluster: Cluster,
    addresses: Sequence[str],
    *,
    on_token: Callable[[JoinToken], None],
    on_joined: Callable[[Admitted], None],
) -> None:
    """Like :func:`keep_open`, but the tokens name ``addresses``, which lead to the node's own port."""
    await _offer_repeatedly(partial(invite, cluster, addresses, valid_for=TOKEN_SECONDS, on_token=on_token), on_joined)


async def _offer_repeatedly(
    offer_token: Callable[[], Awaitable[Admitted]], on_joined: Callable[[Admitted], None]
) -> None:
    while True:
        try:
            on_joined(await offer_token())
        except OfferEnded as error:
            log.info("%s", error.text)
        except (NodeError, OSError) as error:
            log.warning("no machine can join through this node: %s", error)
            return


async def follow_node(
    cluster: Cluster,
    presence: Presence,
    offset: int,
    *,
    on_token: Callable[[JoinToken], None],
    on_joined: Callable[[Admitted], None],
) -> None:
    """Run :func:`keep_open` on the node's addresses, ``offset`` above its port, until cancelled.

    A token contains addresses, so a new one is issued when they change. While the machine has no address, the token is
    kept, since the old addresses may come back.
    """

    def external_hosts() -> list[str]:
        return [host for host in presence.hosts if not is_loopback(host)]

    async def retry(hosts: Sequence[str], port: int) -> None:
        for failures in count(1):
            await keep_open(cluster, hosts, port, on_token=on_token, on_joined=on_joined)
            await trio.sleep(backoff(failures, *RETRY_BACKOFF_S))

    while True:
        while presence.port is None:
            await trio.sleep(LOOK_EVERY)
        hosts = external_hosts() or presence.hosts
        async with trio.open_nursery() as nursery:
            nursery.start_soon(retry, hosts, presence.port + offset)
            while set(external_hosts()) in (set(), set(hosts)):
                await trio.sleep_until(next_poll(LOOK_EVERY))
            nursery.cancel_scope.cancel()
