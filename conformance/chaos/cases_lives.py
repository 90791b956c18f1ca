"""Randomized cluster scenario: nodes of all roles are killed, restarted, cut off and replaced while clients read."""

from __future__ import annotations

import trio

from conformance.case import Rung as SuiteLevel
from conformance.chaos import schedule
from conformance.chaos.reader import Reader
from conformance.chaos.town import Node
from conformance.chaos.town import Town as ChaosCluster
from conformance.live._kit.random_scenario import RandomScenario, act, register_scenario
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, Role

LINK_DELAY_S = 0.015  # Seconds of delay on the verifiers' links, so that faults happen mid-stream.
MAX_SESSIONS = 4
RECOVERY_TIMEOUT_S = 20.0
"""Seconds that a restarted voter may take to learn that a stream has ended."""


class ClusterScenario(RandomScenario):
    """A test cluster of three leader-voter nodes, with up to two verifiers, two drafters and several clients.

    A run draws ``length`` of the `@act` methods at random, by weight. Each returns a log line, or None if skipped.
    """

    length = 12

    def __init__(self, t: ChaosCluster) -> None:
        super().__init__(t.trial)
        self.t = t
        self.members: tuple[Node, ...] = ()
        self.verifiers: list[Node] = []
        self.drafters: list[Node] = []
        self.readers: list[Reader] = []
        self.lost: set[Reader] = set()
        """Clients that closed their session, or lost it with its leader (clause K-4)."""

    async def begin(self) -> None:
        self.members = await self.t.voters(crashes="abc")  # Nodes a, b and c may all be killed.
        await self._add_verifier()

    async def _add_verifier(self) -> None:
        name = f"v{len(self.verifiers)}"
        node = await self.t.node(name, Role.VERIFIER, to=self.members, crashes=True)
        for wire in node.wires.values():
            wire.slow(LINK_DELAY_S)
        self.verifiers.append(node)

    # ------------------------------------------------------------ sessions

    @act(5)
    async def client_opens(self) -> str | None:
        if sum(not reader.over for reader in self.readers) >= MAX_SESSIONS:
            return None
        quorum, count, tokens = self.rng.random() < 0.7, self.rng.choice((0, 1, 8)), self.rng.randint(20, 80)
        at = self.rng.choice(self.members)
        # Greedy, or 0.8 in 16-bit fixed point.
        session = self.t.session(quorum=quorum, max_tokens=tokens, temperature=self.rng.choice((0, 52429)))
        self.readers.append(await self.t.read(session, at, max_drafters=count))
        profile = "quorum" if quorum else "solo"
        return f"a client opens a session of {tokens} tokens at {at.name} ({profile}, {count} drafters at most)"

    @act(1)
    async def client_closes(self) -> str | None:
        active = [reader for reader in self.readers if not reader.over and reader.resumed == 0]
        if not active:
            return None
        reader = self.rng.choice(active)
        self.lost.add(reader)
        await reader.close()
        return f"{reader.name} closes its session"

    # ------------------------------------------------------------ nodes

    @act(3)
    async def leader_restarts(self) -> str:
        node = self.rng.choice(self.members)
        self.lost |= {reader for reader in self.readers if reader.at is node and not reader.quorum and not reader.over}
        return await self._restart(node, self.rng.uniform(0.1, 2.0))

    async def _restart(self, node: Node, seconds: float) -> str:
        self.faults.append(f"{node.name} is killed and restarts")
        await node.crash()
        await trio.sleep(seconds)
        await node.start()
        return f"{node.name} is killed and restarts after {seconds:.1f} s"

    @act(2)
    async def verifier_restarts(self) -> str:
        return await self._restart(self.rng.choice(self.verifiers), self.rng.uniform(0.1, 1.0))

    @act(1)
    async def verifier_comes(self) -> str | None:
        if len(self.verifiers) > 1:
            return None
        await self._add_verifier()
        return "another verifier joins"

    @act(3)
    async def drafter_comes(self) -> str | None:
        """Add a drafter or, if there are two already, restart one with a different model."""
        number = self.rng.randint(1, 9)
        draft = self.t.model.drafter(52429, number).name
        if len(self.drafters) > 1:
            node = self.rng.choice(self.drafters)
            await node.crash()
            node.config["draft"] = draft
            await node.start()
            return f"{node.name} restarts with a different draft model"
        name = f"d{len(self.drafters)}"
        self.drafters.append(await self.t.node(name, Role.DRAFTER, to=self.members, crashes=True, draft=draft))
        return f"drafter {name} joins"

    @act(2)
    async def link_fails(self) -> str:
        nodes = [*self.verifiers, *self.drafters, *self.members[1:]]
        wire = self.rng.choice([wire for node in nodes for wire in node.wires.values()])
        fault = self.rng.choice(schedule.of_wire(self.t, wire))
        await fault.begin()
        await trio.sleep(min(fault.seconds, 1.5))
        await fault.end()
        return fault.name

    @act(2)
    async def time_passes(self) -> str:
        seconds = self.rng.uniform(0.1, 0.6)
        await trio.sleep(seconds)
        return f"{seconds:.1f} s pass"

    # ------------------------------------------------------------ the end

    async def end(self) -> None:
        self.t.all_is_well()
        for reader in self.readers:
            if reader in self.lost:
                await reader.settled()
            else:
                await reader.finished()
        await self._check_durability()

    async def _check_durability(self) -> None:
        """Restart all voters, and check that each still serves a completed stream that it voted for, with its END."""
        done = [reader for reader in self.readers if reader.quorum and reader.end is not None]
        if not done:
            return
        reader = self.rng.choice(done)
        self.faults.append("all voters are killed and restart")
        for node in self.members:
            await node.crash()
        await self.t.start(*self.members)
        for node in self.members:
            with trio.move_on_after(self.trial.seconds(RECOVERY_TIMEOUT_S)) as scope:
                while not await self._serves_or_rejects(node, reader):
                    await trio.sleep(0.2)
            if scope.cancelled_caught:
                reason = f"after a restart, {node.name} did not send END for a completed stream"
                raise Failed("Q-60", reason, "END", "none", timed=True)

    async def _serves_or_rejects(self, node: Node, reader: Reader) -> bool:
        """Return whether ``node`` delivers the stream and its END, or answers SESSION_UNKNOWN."""
        auditor = self.t.reader(reader.session, name=f"auditor-{node.name}")
        return await auditor.visit(reader, node) or any(e.code == ErrorCode.SESSION_UNKNOWN for e in auditor.errors)


register_scenario(
    ClusterScenario,
    "Nodes of all roles are killed, restarted and replaced: every stream is exact and durable",
    "L-13", "Q-40", "Q-50", "Q-53", "Q-60", "S-17",
    role=Role.LEADER, rung=SuiteLevel.CHAOS, count=1, name="town",
)  # fmt: skip
