"""Deliver every message to state machines in many states."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from typing import Any

from dsdproto.effects import Received, Refuse
from dsdproto.invariants import check_node
from dsdproto.node import NodeMachine

States = Sequence[tuple[str, NodeMachine, float]]
"""(node name, snapshot of its state machine, time of the snapshot)."""


def clone(machine: NodeMachine) -> NodeMachine:
    """Return an independent copy. Pickling is faster than ``copy.deepcopy``."""
    return pickle.loads(pickle.dumps(machine))


def channels_to_try(machine: NodeMachine) -> list[tuple[int, int]]:
    """Channels that are open, and one on each link that is not."""
    fresh = [(link, 1001 + (up.dialer is True)) for link, up in machine.links.items()]
    return sorted(machine.owners) + fresh


def deliver_all(
    states: States,
    name: str,
    messages: Sequence[Any],
    where: Callable[[NodeMachine], list[tuple[int, int]]] = channels_to_try,
) -> tuple[int, int]:
    """Deliver every message on every channel to every state of a node. Return the counts (delivered, rejected)."""
    delivered = refused = 0
    for owner, state, now in states:
        if owner != name:
            continue
        snapshot = pickle.dumps(state)  # unpickling is four times as fast as a deep copy
        for link, channel in where(state):
            for message in messages:
                node = pickle.loads(snapshot)
                effects = node.handle(Received(link, channel, message), now + 0.001)
                check_node(node)
                delivered += 1
                refused += any(isinstance(effect, Refuse) for effect in effects)
    return delivered, refused
