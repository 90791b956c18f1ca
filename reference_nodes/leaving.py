"""A node that is to leave: its sessions go on elsewhere first, then it says goodbye (SPEC.md, clause C-15)."""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator, Callable

import trio

from dsdproto.effects import LOCAL_FAR
from dsdproto.registry import Role
from dsdproto.roles.leader import Leader
from dsdpsystem._processes import ENDING
from reference_nodes.running import Node

LEAVE_SECONDS = 60.0
"""That sessions have to go elsewhere, or to end."""
LOOK_EVERY = 0.05
DRAIN = getattr(signal, "SIGUSR1", None)
"""Asks for time for all sessions, those too that nobody else can take over; None: this system has no such signal."""
SIGNALS = tuple(number for number in (*ENDING, DRAIN) if number is not None)
REQUESTED = -1
"""Stands among signals for a request of `dsdp drain`, which asks for the same as :data:`DRAIN`."""


def verifying(node: Node) -> int:
    """Sessions of other leaders that it verifies."""
    return sum(
        key[0] != LOCAL_FAR and key not in machine.followers.all
        for machine in node.verifiers
        for key in machine.sessions
    )


def leading(node: Node) -> int:
    """Sessions that end with it: those that it leads, and answers that are read here."""
    machine = node.host.machine.roles.get(Role.LEADER)
    led = machine.sessions.keys() if isinstance(machine, Leader) else ()
    return len({*led, *node.book.sessions})


def is_leaving(node: Node) -> bool:
    """Whether it leads, and takes no more sessions."""
    machine = node.host.machine.roles.get(Role.LEADER)
    return isinstance(machine, Leader) and machine.leaves


def replaceable(node: Node) -> bool:
    """Whether another node, linked or announced, has the target that this one verifies with."""
    own = {offer.name for offer in node.hello.models if offer.role == Role.VERIFIER}
    linked = [link.peer for link in node.links_to(Role.VERIFIER)]
    names = {offer.name for peer in linked if peer is not None for offer in peer.models if offer.role == Role.VERIFIER}
    for peer in node.peers.announced.values():
        if Role.VERIFIER in peer.description.roles:
            names |= set(peer.description.models)
    return bool(own & names)


async def leave(node: Node, within: float = LEAVE_SECONDS, *, finish: bool = True) -> int:
    """Take no more sessions, and wait until others have those that there are; returns how many are left.

    :param within: seconds.
    :param finish: wait for sessions too that cannot go elsewhere, as they end with this node.
    """

    def left() -> int:
        return verifying(node) + (leading(node) if finish else 0)

    await node.host.call(lambda machine, now: machine.leave(within, now))
    with trio.move_on_after(within):
        while left():
            await trio.sleep(LOOK_EVERY)
    return left()


async def farewell(signals: AsyncIterator[int], running: Callable[[], Node | None], say: Callable[[str], None]) -> None:
    """Returns when the process is to end: after a signal, and once nobody depends on its node; a second signal ends it
    at once.

    :param signals: :data:`SIGNALS` and :data:`REQUESTED` as they come.
    """
    finish = await anext(signals) in (DRAIN, REQUESTED)
    node = running()
    if node is None:
        return
    count = verifying(node) + (leading(node) if finish else 0)
    if not finish and not (count and replaceable(node)):
        return
    if count:
        say(f"leaving: {count} session(s) go on elsewhere or end first; a second signal (Ctrl-C) ends the node at once")

    async def insist() -> None:
        await anext(signals)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(insist)
        await leave(node, finish=finish)
        nursery.cancel_scope.cancel()
