"""Drain a node before shutdown: hand off its sessions, then disconnect (SPEC.md, clause C-15)."""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator, Callable

import trio

from dsdproto.effects import LOCAL_FAR
from dsdproto.registry import Role
from dsdproto.roles.leader import Leader
from dsdpsystem._processes import SHUTDOWN_SIGNALS
from reference_nodes.running import Node

LEAVE_SECONDS = 60.0
"""Seconds that sessions have to move to another node or finish."""
POLL_INTERVAL_S = 0.05
DRAIN = getattr(signal, "SIGUSR1", None)
"""Signal to drain all sessions, including those that no other node can take over. None if the OS lacks it."""
SIGNALS = tuple(number for number in (*SHUTDOWN_SIGNALS, DRAIN) if number is not None)
REQUESTED = -1
"""Pseudo signal number for a `dsdp drain` request, which has the same effect as :data:`DRAIN`."""


def count_verified_sessions(node: Node) -> int:
    """Return the number of sessions that this node verifies for remote leaders."""
    return sum(
        key[0] != LOCAL_FAR and key not in machine.followers.all  # not from the local leader, and no standby or audit
        for machine in node.verifiers
        for key in machine.sessions
    )


def count_led_sessions(node: Node) -> int:
    """Return the number of sessions that would end with this node: those it leads and those it is the client of."""
    machine = node.host.machine.roles.get(Role.LEADER)
    led = machine.sessions.keys() if isinstance(machine, Leader) else ()
    return len({*led, *node.book.sessions})


def is_leaving(node: Node) -> bool:
    """Return whether this node is a leader that has stopped accepting sessions."""
    machine = node.host.machine.roles.get(Role.LEADER)
    return isinstance(machine, Leader) and machine.leaves


def replaceable(node: Node) -> bool:
    """Return whether another linked or discovered node serves one of this node's target models."""
    own = {offer.name for offer in node.hello.models if offer.role == Role.VERIFIER}
    linked = [link.peer for link in node.links_to(Role.VERIFIER)]
    names = {offer.name for peer in linked if peer is not None for offer in peer.models if offer.role == Role.VERIFIER}
    for peer in node.peers.announced.values():
        if Role.VERIFIER in peer.description.roles:
            names |= set(peer.description.models)
    return bool(own & names)


async def leave(node: Node, within: float = LEAVE_SECONDS, *, finish: bool = True) -> int:
    """Stop accepting sessions and wait until other nodes have taken over the active ones. Return how many remain.

    :param within: timeout in seconds.
    :param finish: also wait for sessions that cannot be handed off and would end with this node.
    """

    def remaining() -> int:
        return count_verified_sessions(node) + (count_led_sessions(node) if finish else 0)

    await node.host.call(lambda machine, now: machine.leave(within, now))
    with trio.move_on_after(within):
        while remaining():
            await trio.sleep(POLL_INTERVAL_S)
    return remaining()


async def wait_for_shutdown(
    signals: AsyncIterator[int], running: Callable[[], Node | None], say: Callable[[str], None]
) -> None:
    """Return when the process should exit: after a signal, once the node has drained, or at once on a second signal.

    :param signals: yields :data:`SIGNALS` and :data:`REQUESTED` as they arrive.
    """
    finish = await anext(signals) in (DRAIN, REQUESTED)
    node = running()
    if node is None:
        return
    count = count_verified_sessions(node) + (count_led_sessions(node) if finish else 0)
    if not finish and not (count and replaceable(node)):
        return
    if count:
        say(f"leaving: waiting for {count} session(s) to move or finish; a second signal (Ctrl-C) stops the node now")

    async def stop_on_second_signal() -> None:
        await anext(signals)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_on_second_signal)
        await leave(node, finish=finish)
        nursery.cancel_scope.cancel()
