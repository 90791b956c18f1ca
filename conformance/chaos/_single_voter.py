"""Starts one voter that the suite can kill, and connects mock leaders to it across its restarts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import trio

from conformance.chaos.network import Wire as FaultProxy
from conformance.chaos.town import Node
from conformance.chaos.town import Town as ChaosCluster
from conformance.live._kit.leader.voting import Group, LeaderChannel
from conformance.live._kit.peer import Peer
from conformance.reach.pki import Identity
from conformance.trial import Trial
from conformance.verdict import Inconclusive
from dsdproto.registry import Role


@dataclass
class PeerConnector:
    """Connects mock peers through a proxy to a node under test, whose address may change with each restart."""

    town: ChaosCluster
    wire: FaultProxy

    @property
    def trial(self) -> Trial:
        return self.town.trial

    @property
    def nursery(self) -> trio.Nursery:
        return self.town.nursery

    async def connect(self, *roles: Role, identity: Identity, name: str, **hello: Any) -> Peer:
        """Connect a mock peer. Raise Inconclusive if the connection fails."""
        peer = await self.town.link(self.wire, *roles, identity=identity, name=name)
        if peer is None:
            raise Inconclusive(f"{name} could not connect to the voter")
        return peer


async def start_single_voter(t: ChaosCluster) -> tuple[Node, Group]:
    """Start a voter that may be killed. Return it with a commit group whose other two members are mocks."""
    voter = await t.node("b", Role.VOTER, crashes=True)
    connector = PeerConnector(t, await t.wire("suite->b", voter))
    first, last = (t.pool.authority.identity(name) for name in ("first", "last"))
    return voter, Group(connector, t.session(quorum=True), first, last, voter.node_id)


async def prepare_two_blocks(leading: LeaderChannel) -> tuple[int, ...]:
    """Prepare two blocks without committing them, and return the whole log."""
    log = leading.group.session.prompt
    for _ in range(2):
        tokens = leading.group.session.ahead(2)
        await leading.prepare(log, tokens)
        leading.group.session.extend(tokens)
        log += tokens
    return log
