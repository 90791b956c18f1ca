"""A group of mock voters at which a client under test resumes its stream (section 16.9)."""

from __future__ import annotations

from dataclasses import dataclass

import trio

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.serving import MockServer, Resumed, expect_accepted, serve
from conformance.live._kit.peer import Peer
from conformance.verdict import Failed
from dsdproto.registry import Role
from dsdproto.wire.messages import Resume


@dataclass
class MockGroup:
    """A session of the quorum profile: its leader, and the two other members of its group, linked as voters."""

    serving: MockServer
    voters: list[Peer]

    async def anywhere(self, within: float = 12.0) -> Resumed:
        """RESUME at any of the other members. One that the client has withdrawn meanwhile is passed over: it may turn
        away from a voter that keeps it waiting (clause Q-53)."""
        found: list[Resumed] = []

        async def watch(peer: Peer, scope: trio.CancelScope) -> None:
            while (opened := await peer.next_opening(Resume)) is not None:
                if opened[0] in peer.channels.open:
                    found.append(Resumed(self.serving, peer, *opened))
                    scope.cancel()
                    return

        with trio.move_on_after(self.serving.t.trial.seconds(within)):
            async with trio.open_nursery() as nursery:
                for peer in self.voters:
                    nursery.start_soon(watch, peer, nursery.cancel_scope)
        if not found:
            said = "an interrupted stream is not resumed at another member of its group"
            raise Failed("Q-53", said, "RESUME", "nothing", timed=True)
        session = self.serving.session
        wanted = (session.id, session.position, session.digest)
        message = found[0].message
        if wanted != (message.session, message.position, message.digest):
            problem = "the client's RESUME does not match the tokens that it received"
            raise Failed("Q-50", problem, wanted, message, fields="session position digest")
        return found[0]

    async def go_on(self, at: Resumed, view: int = 1) -> None:
        """Serve the rest of the stream as a voter does (clauses Q-50, Q-54)."""
        serving = self.serving
        serving.peer, serving.channel = at.peer, at.channel
        await serving.say(serving.opened_of(view=view))
        await serving.send_all()
        await expect_accepted(serving)


async def mock_group(t: LiveHarness, *, blocks: int = 2) -> MockGroup:
    """OPENED with a group, some blocks; then it is the case's turn."""
    if Role.LEADER in (await t.hello()).roles:
        await t.keep("voters")
    leader, others = t.identity("leader"), [t.identity("voter") for _ in range(2)]
    voters = [await t.connect(Role.VOTER, identity=identity, name="voter") for identity in others]
    group = leader.node_id + others[0].node_id + others[1].node_id
    serving = await serve(t, quorum=True, identity=leader, group=group)
    await serving.start()
    for _ in range(blocks):
        await serving.send()
    await serving.peer.alive("H-2")
    return MockGroup(serving, voters)
