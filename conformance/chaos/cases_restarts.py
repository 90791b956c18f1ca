"""Randomized scenario in which a leader-voter node is killed repeatedly. The suite mocks the other group members."""

from __future__ import annotations

from conformance.case import Rung as SuiteLevel
from conformance.chaos._single_voter import PeerConnector
from conformance.chaos.town import Node
from conformance.chaos.town import Town as ChaosCluster
from conformance.live._kit.leader.voting import Group
from conformance.live._kit.peer import Peer
from conformance.live._kit.quorum import LEADER_AND_VOTER
from conformance.live._kit.random_scenario import act, register_scenario
from conformance.live._kit.voter import MockMember
from conformance.live._kit.voting_scenario import VotingScenario
from dsdproto.registry import Finish, Role


class RestartScenario(VotingScenario):
    # Number of `@act` methods drawn per run. `VotingScenario` adds those for blocks, commits and leader changes.
    length = 16

    def __init__(self, t: ChaosCluster) -> None:
        super().__init__(t.trial)
        self.t = t
        self.node: Node
        self.road: PeerConnector  # Connects mock peers to the node, across its restarts.
        self.first, self.last = (t.pool.authority.identity(name) for name in ("first", "last"))
        self.others: dict[bytes, MockMember] = {}
        """The two mock voters, by node id."""
        self.clients = 0

    async def new_group(self) -> Group:
        """Return a three-voter group for a new session: the node under test and two mocks."""
        if not self.t.nodes:
            self.node = await self.t.node("b", *LEADER_AND_VOTER, crashes=True)
            self.road = PeerConnector(self.t, await self.t.wire("suite->b", self.node))
            self.others = {each.node_id: MockMember(self.road, self.t.model, each) for each in (self.first, self.last)}
        session = self.t.session(quorum=True, max_tokens=8000)
        return Group(self.road, session, self.first, self.last, self.node.node_id)

    async def client(self) -> Peer:
        self.clients += 1
        name = f"client-{self.clients}"
        return await self.road.connect(Role.CLIENT, identity=self.t.pool.authority.identity(name), name=name)

    async def restart(self) -> None:
        """Crash and restart the node, which disconnects the mock leader and all clients."""
        self.leading, self.readers = None, []
        self.faults.append("the node is killed and restarts")
        await self.node.crash()
        await self.node.start()

    @act(4)
    async def it_is_killed(self) -> str:
        """Kill and restart the node. The next leader checks that it still has every block that it voted for."""
        await self.restart()
        await self.next_leader()
        return "the node is killed and restarts"

    @act(4)
    async def stream_ends(self) -> str:
        """End the stream and drop the leader, so the node must learn whether the end is committed (clause Q-40)."""
        send_commit, killed = self.rng.random() < 0.5, self.rng.random() < 0.6
        if self.leading is None:
            await self.next_leader()
        # Keep a mock voter other than the leader connected, so that the node can still form a majority.
        voter = self.others[self.group.leader_of(2 if self.view % 3 == 0 else 0).node_id]
        await voter.link()
        await self.finish(told=send_commit)
        for other in self.others.values():  # After a later restart, the node may ask about this session again.
            state = other.seat(self.group.session.id)  # The mock voter's record of this session.
            # Copy the tokens, the last block's (term, number), the committed position and the finish reason.
            state.log, state.label, state.known, state.finish = (
                self.log,
                self.label,
                self.committed,
                int(Finish.CLOSED),
            )
        assert self.leading is not None
        await self.leading.peer.hang_up()
        self.leading = None
        if killed:
            await self.restart()
            await voter.link()
        await self.all_read()  # Every client must get the whole stream and its END.
        await voter.peer.leave()
        await self.begin()
        how = f"{'told' if send_commit else 'not told'} that it is committed{', and killed' if killed else ''}"
        return f"the stream ends; the node is {how}; another one begins"

    async def end(self) -> None:
        await self.stream_ends()


register_scenario(
    RestartScenario,
    "A voter that is killed repeatedly keeps its votes and reaches the end of every stream",
    "Q-17", "Q-40", "Q-50", "Q-60", "Q-61",
    role=Role.VOTER, rung=SuiteLevel.CHAOS, count=2, name="restarts",
)  # fmt: skip
