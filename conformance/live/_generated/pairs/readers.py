"""All-pairs tests of voters and clients: an interrupted stream is still read to its end, and no token changes.

Voters replicate a session's token log, as Raft followers do. A client that loses its leader resumes at one of them.
"""

from __future__ import annotations

from typing import Any, ClassVar

from conformance.live._kit.client import resume_at
from conformance.live._kit.failover import mock_group
from conformance.live._kit.leader.serving import MockServer, serve
from conformance.live._kit.leader.voting import Group, make_group
from conformance.live._kit.pairwise import FAILURE, FRAGMENT_BYTES, LINK_FACTORS, Scenario, excluded, register
from conformance.live._kit.peer import Peer
from conformance.live._kit.voting_scenario import VotingScenario
from dsdproto.registry import DismissReason, ErrorCode, Finish, Role
from dsdproto.wire.messages import Close


class _MockCluster(VotingScenario):
    """Mock leaders and clients for the voter under test, and the token log that it should hold."""

    def __init__(self, scenario: Scenario) -> None:
        super().__init__(scenario.trial)
        self.scenario = scenario

    async def new_group(self) -> Group:
        group = await make_group(self.scenario.t, max_tokens=8000)
        group.t = self.scenario
        return group

    async def client(self) -> Peer:
        return await self.scenario.connect(Role.CLIENT)


class Voter(Scenario):
    """A client resumes at the voter. Then that client leaves, or a leader reconnects or takes over."""

    name, rows = "voter", 24  # Cases per run. Each picks one value of every factor, available as `self.row`.
    factors: ClassVar = {
        "log": ("empty", "uncommitted", "committed", "partly committed"),
        "leader": ("connected", "lost", "resigned"),
        "reader": ("at the prompt", "at the end of the log"),
        "event": ("CLOSE", "reader sends ERROR", "reader is lost", "leader returns", "next view"),
        "roles": ("alone", "with others"),
        "limits": ("ample", "smallest"),
        "block": ("3", "300"),  # Tokens per block.
        **LINK_FACTORS,
    }
    impossible = excluded("log", ["empty"], "reader", ["at the end of the log"])

    async def connect(self, *roles: Role, **hello: Any) -> Peer:
        # Without the role voter, a node that also leads cannot draw these peers into the groups of other cases.
        others = (Role.DRAFTER, Role.VERIFIER) if self.row["roles"] == "with others" else ()
        limits = {"max_payload": 65536, "max_channels": 1} if self.row["limits"] == "smallest" else {}
        return await super().connect(*{*roles, *others} - {Role.VOTER}, **hello, **limits)

    async def play(self) -> None:
        """Fill the log, resume a client, inject the event, and check that the whole stream can still be read."""
        row, cluster = self.row, _MockCluster(self)
        await cluster.begin()
        leader, prompt = cluster.leading, cluster.log
        assert leader is not None
        for _ in range({"empty": 0, "partly committed": 2}.get(row["log"], 1)):
            await cluster.propose(tuple(self.t.rng.choices(range(4, 1024), k=int(row["block"]))))
        if row["log"] in ("committed", "partly committed"):
            await leader.commit(1)
        start = prompt if row["reader"] == "at the prompt" else cluster.log
        await leader.peer.alive("H-2")  # A PING round trip ensures that the voter has read the log.
        reader = await resume_at(await cluster.client(), cluster.group, start)
        leader_changes = row["event"] in ("leader returns", "next view")
        if row["leader"] == "resigned":
            await leader.dismiss(int(DismissReason.RESIGNED))
            await leader.peer.alive("H-2")
        if row["leader"] != "connected" or leader_changes:
            await self.disconnect(leader.peer)
            cluster.leading = None
        await self.settle()
        if leader_changes:
            await cluster.next_leader(back=row["event"] == "leader returns")
        elif row["event"] == "reader is lost":
            await self.disconnect(reader.peer)
        else:
            await reader.peer.send(Close() if row["event"] == "CLOSE" else FAILURE, reader.channel)
        await self.settle()
        await cluster.finish()
        if leader_changes:
            await reader.started()
            cluster.readers.append(reader)
        await cluster.all_read()  # Every client must get the whole stream and its END.
        assert cluster.leading is not None
        await cluster.leading.dismiss(int(DismissReason.SESSION_ENDED))


class Client(Scenario):
    """With a voter group, the client must resume where it stopped. Without one, it must still run other sessions."""

    name, rows = "client", 34
    endings: ClassVar = {f"END {finish.name} with a wrong digest": finish for finish in Finish}
    factors: ClassVar = {
        "state": ("before OPENED", "streaming under solo", "streaming under quorum", "resumed"),
        "event": ("link is lost", "ERROR", "BLOCK after a gap", "END at a wrong position", *endings),
        "blocks": ("0", "2"),
        **LINK_FACTORS,
    }
    impossible = excluded("state", ["before OPENED"], "blocks", ["2"])

    async def play(self) -> None:
        if self.row["event"].startswith("END"):
            self.trial.referee.mocks.allow("S-9", "S-10")  # The mocks violate this clause on purpose.
        state = self.row["state"]
        group = await mock_group(self.t, blocks=0) if state in ("streaming under quorum", "resumed") else None
        server = group.serving if group else await serve(self.t)
        for peer in self.t.peers:
            peer.fragment = FRAGMENT_BYTES if self.row["frames"] == "fragmented" else 0
        if group:
            group.voters.append(server.peer)
        if group and state == "resumed":
            await server.say(FAILURE)
            resumed = await group.anywhere()  # Wait for the client's RESUME at any mock voter of the commit group.
            server.peer, server.channel = resumed.peer, resumed.channel
        if state in ("streaming under solo", "resumed"):
            await server.start()
        for _ in range(int(self.row["blocks"])):
            await server.send(1)
        await self.settle()
        await self.event(self.row["event"], server)
        await (group.go_on(await group.anywhere()) if group else self.t.happy_path())  # Serve the rest, or a new one.

    async def event(self, event: str, server: MockServer) -> None:
        """Break the stream: disconnect the mock server, or make it send ERROR or an invalid message."""
        beyond = server.session.position + 1
        if event == "link is lost":
            await self.disconnect(server.peer)
        elif event == "ERROR":
            await server.say(FAILURE)
        elif event == "BLOCK after a gap":
            # Deliberately invalid, so exempt from the suite's own checks.
            await server.say(server.block_of(position=beyond), wild=True)
            early = self.row["state"] == "before OPENED"
            clause, code = ("CH-7", ErrorCode.MESSAGE_UNEXPECTED) if early else ("S-8", ErrorCode.ADVANCE_INVALID)
            await server.peer.refused(server.channel, clause, code)
        elif event in self.endings:
            await server.say(server.end_of(finish=int(self.endings[event]), digest=bytes(32)))
        else:
            await server.say(server.end_of(position=beyond))


TITLE = "Combinations of event, state and link behavior: "
register(Voter, Role.VOTER, TITLE + "clients read all committed tokens", "Q-17", "Q-50", "Q-51", "Q-54")
register(Client, Role.CLIENT, TITLE + "the client resumes where it stopped", "S-8", "S-10", "Q-50", "Q-53")
