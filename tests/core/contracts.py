"""Contracts with grammars and images, for simulated sessions."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

from dsdproto._images import make_image
from dsdproto.registry import GrammarKind
from dsdproto.wire.messages import Contract
from dsdproto.wire.parameters import Parameters, encode_parameters
from tests.support import simulated_cluster as made
from tests.support.simulated_cluster import TARGET, Cluster, contract

LOOSE_GRAMMAR = bytes([0b00111, 0, 1, 0, 0, 0b11010, 0, 0, 0, 2, 0b10000, 0, 0, 0, 0])
"""A table grammar over token ids mod 4: 0s and 2s until a 1; then another 1, or a 3, or the end."""
CYCLIC_GRAMMAR = bytes([0b00011, 1, 1, 0, 0, 0b00100, 0, 0, 2, 0, 0b01000, 0, 0, 0, 3, 0b10001, 0, 0, 0, 0])
"""A table grammar over token ids mod 4: 0 or 1, then 2, then 3; then 0 and the same again, or the end."""


def contract_with(parameters: Parameters, stop: tuple[int, ...] = (0,), **more: Any) -> Contract:
    return contract(parameters=encode_parameters(parameters), stop=stop, **more)


def constrained(table: bytes = LOOSE_GRAMMAR, engine: str = "table/1") -> Parameters:
    return Parameters(engine=engine, kind=GrammarKind.TABLE, grammar=table)


def sent_messages(cluster: Cluster, kind: type) -> list[tuple[str, Any]]:
    return [(name, message) for _, name, what, message in cluster.world.log if what == kind.__name__]


def add_remote_verifiers(cluster: Cluster, *verifiers: str, options: str = made.TARGET) -> None:
    """Put the leader and the verifiers on separate nodes, so that their messages appear in the log."""
    cluster.leader_node()
    for name in verifiers:
        cluster.target(name, leads=False, options=options)
        cluster.world.connect("leader", name, 0.001)


def image(seed, position=2, side=10, hidden=4):
    data = random.Random(seed).randbytes(2 * side * side * hidden)
    return make_image(position, side, side, data.translate(bytes(range(64)) * 4))


def with_pictures(*images, **options):
    return replace(contract((7,) * 250, **options), model=f"tm-1:{TARGET}", images=images)
