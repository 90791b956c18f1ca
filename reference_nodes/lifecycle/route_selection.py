"""Keep each link on the best route to its peer, as cables are plugged in and machines move (clause PL-15).

The new connection is made before the old one closes. Replacing a link interrupts its sessions, so this waits until it
is idle.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import trio

from dsdproto._durations import backoff
from dsdproto.registry import Medium, MessageType
from dsdproto.wire.messages import Endpoint
from reference_nodes.addresses import peer_address
from reference_nodes.network.interfaces import Interface
from reference_nodes.network.link import Link
from reference_nodes.network.presence import LOOK_EVERY
from reference_nodes.network.routes import Address, RouteTable, dialable
from reference_nodes.polling import next_poll
from reference_nodes.running import Node

IDLE_S = 0.25
"""Seconds without a session's message after which a link counts as idle."""
MAX_BACKOFF_S = 30.0
"""Maximum seconds between two attempts at a better route that does not answer."""
_BACKGROUND = (
    MessageType.PING,
    MessageType.PONG,
    MessageType.PEER_REPORT,
    MessageType.CAPACITY,
    MessageType.STATUS_REQUEST,
    MessageType.STATUS,
)


@dataclass(slots=True)
class _Choice:
    """The interfaces at both ends for which a link's routes were ranked, and the task that tries the better ones."""

    interfaces: Sequence[Interface]
    endpoints: Sequence[Endpoint]
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class RouteSelector:
    """Sets each link's ``route``, passes the peers' addresses to the dialer, and moves links to better routes."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._choices: dict[Link, _Choice] = {}

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            next_check = 0.0
            while True:
                table = RouteTable()
                # Nothing signals a change of this node's interfaces.
                check_interfaces = trio.current_time() >= next_check
                next_check = next_poll(LOOK_EVERY)
                for link in [link for link in self._choices if not link.up]:
                    self._choices.pop(link).scope.cancel()
                for link in self._node.links_to():
                    self._update(link, table, check_interfaces, nursery)
                with trio.move_on_at(next_check):
                    await self._node.reports.wait_for_report()

    def _update(self, link: Link, table: RouteTable, check_interfaces: bool, nursery: trio.Nursery) -> None:
        report = self._node.reports.of(link)
        endpoints = report.addresses.endpoints if report and report.addresses else ()
        host = link.address.rpartition(":")[0]
        previous = self._choices.get(link)
        if previous is not None:
            is_remote = link.route.medium is not Medium.LOCAL
            moved = check_interfaces and is_remote and previous.interfaces != table.interfaces
            if not moved and previous.endpoints == endpoints:
                return
            previous.scope.cancel()
        link.route = table.route(host, endpoints)
        interfaces = () if link.route.medium is Medium.LOCAL else table.interfaces
        choice = self._choices[link] = _Choice(interfaces, endpoints)
        # A restricted peer must not make this node dial other hosts, and loopback may be a tunnel to another machine.
        if link.certified is not None or link.route.medium is Medium.LOCAL or not endpoints:
            return
        usable = dialable([each.address for each in endpoints], link.address)
        addresses = table.best_first(filter(None, map(peer_address, usable)), endpoints)
        self._node.peers.set_alternates(link.peer_id, addresses)
        better = [each for each in addresses if table.route(each[0], endpoints).cost < link.route.cost]
        # Otherwise the new connection would lose against the old one (clause C-14), and the peer moves the link.
        if better and (link.dialer or self._node.node_id < link.peer_id):
            nursery.start_soon(self._move, link, better, choice.scope)

    async def _move(self, link: Link, addresses: Sequence[Address], scope: trio.CancelScope) -> None:
        attempts = 0
        with scope:
            while link.up:
                await self._wait_until_idle(link)
                await self._node.peers.reroute(link, addresses, lambda: not self._is_busy(link))
                attempts += 1
                await trio.sleep(backoff(attempts, max_s=MAX_BACKOFF_S))

    async def _wait_until_idle(self, link: Link) -> None:
        while True:
            before = _num_session_messages(link)
            await trio.sleep(IDLE_S)
            if _num_session_messages(link) == before and not self._is_busy(link):
                return

    def _is_busy(self, link: Link) -> bool:
        """Return whether either end takes part in a response. A link can be silent for a whole forward pass."""
        report = self._node.reports.of(link)
        peer_is_busy = bool(report and report.node and report.node.busy)
        return peer_is_busy or self._node.has_active_sessions() or len(self._node.requests) > 0


def _num_session_messages(link: Link) -> int:
    counters = link.traffic.sent.messages, link.traffic.received.messages
    return sum(count for counter in counters for kind, count in counter.items() if kind not in _BACKGROUND)
