"""The interoperability scenario for each pairing of roles, such as leader and drafter.

Each runs in a fault-injecting test cluster whose nodes come from two implementations. The suite mocks all other roles,
so any failure is between those two. Streams must equal the output of the deterministic test model (TM-1), and every
link is checked for protocol violations.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import trio

from conformance.chaos import players
from conformance.chaos._agreement import check_voters_agree, require_failover
from conformance.chaos._clients import checked_outcomes, client_config
from conformance.chaos.pool import Stock as NodeLauncher
from conformance.chaos.reader import Reader
from conformance.chaos.town import FORMING_SECONDS as FORMATION_TIMEOUT_S
from conformance.chaos.town import Node
from conformance.chaos.town import Town as ChaosCluster
from conformance.live._kit.drafter import honest, lying
from conformance.verdict import Inconclusive, Silence
from dsdproto.registry import Role

CORE, QUORUM = "core", "quorum"
VERDICT_DELAY_S = 0.03
"""Seconds per verdict: slow enough that drafts are worth waiting for and that faults happen mid-stream."""
TOKENS, TOKENS_WITH_DRAFTS = 20, 48
"""Stream length in tokens without and with drafts. Both take at most about twenty rounds."""
TOKENS_BEFORE_FAULT = 3
"""Tokens delivered before a fault is injected."""
LEADER_ROLES = (Role.LEADER, Role.VOTER)  # The roles of a commit group member that can lead.


@dataclass(frozen=True)
class NodeSpec:
    """A node that a scenario needs. ``config`` holds extra configuration for the request that starts it."""

    name: str
    roles: tuple[Role, ...]
    crashes: bool = False
    config: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class PairingRun:
    """One run of a scenario. Implementation ``first`` has the pairing's first role, and ``second`` the other."""

    t: ChaosCluster
    first: NodeLauncher
    second: NodeLauncher
    first_dials: bool
    quorum: bool

    def leaders(self, *, crashes: bool) -> list[NodeSpec]:
        """Return one leader, or a commit group of three whose first member may be killed if ``crashes`` is set."""
        if not self.quorum:
            return [NodeSpec("a", (Role.LEADER,))]
        return [NodeSpec(name, LEADER_ROLES, crashes and name == "a") for name in "abc"]

    async def nodes(self, firsts: Sequence[NodeSpec], seconds: Sequence[NodeSpec]) -> dict[str, Node]:
        """Start a full mesh of nodes. Clients start isolated, because they open a session on each link at once."""
        nodes: dict[str, Node] = {}
        sides = [(self.first, firsts), (self.second, seconds)]
        if self.first_dials:
            sides.reverse()
        for implementation, specs in sides:
            for spec in specs:
                to = tuple(nodes.values())
                nodes[spec.name] = await self.t.node(
                    spec.name, *spec.roles, to=to, of=implementation, crashes=spec.crashes, start=False, **spec.config
                )
        for node in nodes.values():
            if Role.CLIENT in node.roles:
                node.isolate()
        for _, specs in sides:
            await self.t.start(*(nodes[spec.name] for spec in specs))
        return nodes

    async def verifiers(self, nodes: Iterable[Node]) -> list[players.Player]:
        """Connect a mock verifier to each leader among ``nodes``."""
        leaders = [node for node in nodes if Role.LEADER in node.roles]
        return [
            await players.verifier(self.t, f"v-{node.name}", node, self.t.model, VERDICT_DELAY_S) for node in leaders
        ]

    async def read(self, at: Node, **changes: Any) -> Reader:
        """Open a session at node ``at`` with a mock client, which reads the stream in the background."""
        return await self.t.read(self.t.session(quorum=self.quorum, **changes), at)

    async def check_fault_recovery(self, leader: Node, other: Node) -> None:
        """Check that a stream completes exactly when the link is cut or, under `quorum`, the leader is killed."""
        reader = await self.read(leader, max_tokens=TOKENS_WITH_DRAFTS)
        await reader.reached(TOKENS_BEFORE_FAULT)
        if reader.over:
            await reader.finished()
            raise Inconclusive("the stream completed before the fault was injected")
        if self.quorum:
            await leader.crash()
        else:
            for wire in other.around():  # All of its links to other nodes.
                wire.cut()
        await reader.finished()

    async def until(self, what: Callable[[], bool], clause: str, said: str) -> None:
        """Poll until the condition holds. On timeout, fail the case with this clause and message."""
        with trio.move_on_after(self.t.trial.seconds(FORMATION_TIMEOUT_S)):
            while not what():
                await trio.sleep(VERDICT_DELAY_S)
            return
        raise Silence(clause, said)


async def _client(run: PairingRun, *, loses_leader: bool) -> None:
    """Check that a client completes a stream at every leader, optionally with one leader killed mid-stream."""
    t = run.t
    session = t.session(quorum=run.quorum, max_tokens=TOKENS)
    spec = NodeSpec("k", (Role.CLIENT,), config={"session": client_config(session)})
    nodes = await run.nodes([spec], run.leaders(crashes=loses_leader))
    client = nodes.pop("k")
    verifiers = await run.verifiers(nodes.values())
    for node in nodes.values():  # a leader that has served the suite is ready for the client
        await (await run.read(node, max_tokens=1)).finished()
    client.rejoin()
    reason = "the client did not start a stream at every leader"
    await run.until(lambda: all(len(each.hand.requests) > TOKENS_BEFORE_FAULT for each in verifiers), "S-1", reason)
    if loses_leader:
        await nodes["a"].crash()
        if len(verifiers[0].hand.requests) >= TOKENS:
            raise Inconclusive("the stream was complete before its leader was killed")
    for outcome in await checked_outcomes(client, session):
        if "finish" not in outcome:
            raise Silence("Q-53" if loses_leader else "S-10", "a client's stream did not complete", "END", outcome)


async def client_leader(run: PairingRun) -> None:
    await _client(run, loses_leader=False)


async def client_voter(run: PairingRun) -> None:
    await _client(run, loses_leader=True)


async def leader_drafter(run: PairingRun) -> None:
    """Check that the drafter's tokens reach the mock verifier, and then that a stream survives a fault."""
    nodes = await run.nodes(run.leaders(crashes=True), [NodeSpec("d", (Role.DRAFTER,))])
    verifier, *_ = await run.verifiers(nodes.values())
    # A leader does not wait for the drafter's link, so the first streams may go without it.
    with trio.move_on_after(run.t.trial.seconds(FORMATION_TIMEOUT_S)) as waited:
        while verifier.hand is None or not any(request.tokens for request in verifier.hand.requests):
            await (await run.read(nodes["a"], max_tokens=TOKENS // 2, temperature=0)).finished()
    if waited.cancelled_caught:
        raise Silence("D-16", "none of the drafter's tokens reached the verifier", "VERIFY with drafts", "none")
    await run.check_fault_recovery(nodes["a"], nodes["d"])


async def leader_verifier(run: PairingRun) -> None:
    """Check that a stream with mock drafters survives a fault. The verifier's links are delayed to prolong it."""
    nodes = await run.nodes(run.leaders(crashes=True), [NodeSpec("v", (Role.VERIFIER,))])
    for wire in nodes["v"].around():
        wire.slow(VERDICT_DELAY_S / 2)
    for style in (honest, lying):  # Correct and wrong drafts together form trees.
        await players.drafter(run.t, style.__name__, nodes["a"], style)
    await run.check_fault_recovery(nodes["a"], nodes["v"])


async def leader_voter(run: PairingRun) -> None:
    """Make every majority depend on the voter: the third member is cut off from the leader, then takes over."""
    nodes = await run.nodes(
        [NodeSpec("a", LEADER_ROLES, crashes=True), NodeSpec("c", LEADER_ROLES)], [NodeSpec("b", (Role.VOTER,))]
    )
    a, b, c = (nodes[name] for name in "abc")
    await run.verifiers((a, c))
    reader = await run.read(a, max_tokens=TOKENS)
    c.wires["a"].part()
    await reader.reached(reader.count + TOKENS_BEFORE_FAULT)
    await a.crash()
    await reader.finished()
    require_failover(reader)
    await check_voters_agree(run.t, reader, (b,))


@dataclass(frozen=True)
class Pairing:
    """Two roles and their scenario. ``documents``: `core` runs it with one leader, `quorum` with replicas."""

    first: Role
    second: Role
    play: Callable[[PairingRun], Awaitable[None]]
    documents: tuple[str, ...]
    clauses: tuple[str, ...]

    @property
    def name(self) -> str:
        return f"{self.first.name}-{self.second.name}".lower()

    def roles(self, document: str) -> tuple[tuple[Role, ...], tuple[Role, ...]]:
        """Return the roles that each side needs. Under `quorum` a leader is also a voter (clause Q-3)."""
        first = LEADER_ROLES if document == QUORUM and self.first is Role.LEADER else (self.first,)
        return first, LEADER_ROLES if document == QUORUM and self.first is Role.CLIENT else (self.second,)


PAIRINGS = (
    Pairing(Role.CLIENT, Role.LEADER, client_leader, (CORE, QUORUM), ("S-1", "S-8", "S-10", "S-17")),
    Pairing(Role.LEADER, Role.DRAFTER, leader_drafter, (CORE, QUORUM), ("L-12", "D-4", "S-17")),
    Pairing(Role.LEADER, Role.VERIFIER, leader_verifier, (CORE, QUORUM), ("L-4", "V-10", "S-17")),
    Pairing(Role.LEADER, Role.VOTER, leader_voter, (QUORUM,), ("Q-17", "Q-24", "Q-31", "Q-34", "S-17")),
    Pairing(Role.CLIENT, Role.VOTER, client_voter, (QUORUM,), ("Q-50", "Q-53", "S-17")),
)
