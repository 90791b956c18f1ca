"""Randomized voter scenario: leaders propose, commit, die and succeed each other; clients resume, often far behind."""

from __future__ import annotations

import trio

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.voting import Group, make_group
from conformance.live._kit.peer import Peer
from conformance.live._kit.random_scenario import register_scenario
from conformance.live._kit.sessions import Model
from conformance.live._kit.voting_scenario import VotingScenario
from dsdproto.registry import DismissReason, Role

SETTLE_S = 0.3  # Seconds for the node to act on what it has read.
QUIET_S = 1.2
"""Seconds to watch after a stream ends, during which no new view should be requested."""
LEADER_AND_VOTER = (Role.LEADER, Role.VOTER)


class VoterScenario(VotingScenario):
    def __init__(self, t: LiveHarness) -> None:
        super().__init__(t.trial)
        self.t = t

    async def new_group(self) -> Group:
        return await make_group(self.t, Model(self.t.site.vocabulary()), max_tokens=8000)

    async def client(self) -> Peer:
        return await self.t.connect(Role.CLIENT)

    async def begin(self) -> None:
        await self.t.keep("voters")  # Keep other cases from connecting voters until this one ends.
        await self.t.bystander()  # An idle peer, which the node must keep pinging.
        await super().begin()

    async def end(self) -> None:
        """End the stream. The leader then sends DISMISS or dies; neither should cause a new view."""
        await self.finish()
        await self.all_read()
        assert self.leading is not None
        if self.rng.random() < 0.3:
            await self.leading.dismiss(int(DismissReason.SESSION_ENDED))
        else:
            other = 2 if self.view % 3 == 0 else 0
            await self.group.link(other, *LEADER_AND_VOTER)
            await self.leading.peer.alive("H-2")
            await trio.sleep(SETTLE_S)
            await self.leading.peer.hang_up()
        await trio.sleep(QUIET_S)


register_scenario(
    VoterScenario,
    "Leaders propose, commit, die and succeed each other: clients read all committed tokens",
    "Q-10", "Q-20", "Q-50", "Q-51", "Q-60",
    role=Role.VOTER, count=2,
)  # fmt: skip
