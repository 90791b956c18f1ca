"""Keeps an answer of the `solo` profile going when the way to its leader is cut: a Wi-Fi, a tunnel, a lid that closed.

The leader has ended the session by then. The stream is a function of the contract, and the noise one of the position,
so a new session whose prompt is the text so far says what the old one would have said.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from dsdproto.node import LOCAL_NEAR
from dsdproto.registry import Feature, Role
from dsdproto.roles.client import Started
from dsdproto.wire.messages import Contract, Hello
from reference_nodes.running import Node


async def leader_again(node: Node, lost: bytes, started: Started | None, features: Collection[Feature]) -> int:
    """Wait for the link to the leader ``lost``, or to one whose own target computes the same bits; gives its number."""

    def alike(hello: Hello | None) -> bool:
        if hello is None or started is None or not any(started.profile) or Role.LEADER not in hello.roles:
            return False
        wanted = Role.VERIFIER, started.model, started.profile
        return any((offer.role, offer.name, offer.profile) == wanted for offer in hello.models)

    while True:
        for link in node.nearest(Role.LEADER):
            if (link.peer_id == lost or alike(link.peer)) and set(features) <= set(link.features):
                return link.number
        if alike(node.hello):
            return LOCAL_NEAR
        await node.peers.wait_for_change()


def rest_of(contract: Contract, started: Started, tokens: tuple[int, ...], signed: bool) -> Contract:
    """The contract of a session that goes on behind ``tokens``, or says them again first.

    :param signed: a receipt is wanted.
    """
    # Grammars and penalties count from the end of the prompt, and a receipt covers the whole stream of one contract.
    if signed or contract.parameters is not None:
        return contract
    if tokens and (len(tokens) == contract.max_tokens or tokens[-1] in contract.stop_tokens):
        tokens = tokens[:-1]  # Only END was lost, and the last token brings it again.
    return replace(
        contract,
        prompt=contract.prompt + tokens,
        max_tokens=contract.max_tokens - len(tokens),
        model=started.model,
        profile=started.profile if any(started.profile) else None,
    )
