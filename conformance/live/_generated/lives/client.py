"""Randomized client failover test: the serving node fails repeatedly, and some replacements name the wrong model."""

from __future__ import annotations

from conformance.live._kit.failover import MockGroup, mock_group
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.serving import Resumed, expect_accepted
from conformance.live._kit.random_scenario import RandomScenario, act, register_scenario
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire.messages import Error


class ClientScenario(RandomScenario):
    """One stream, which the client must receive completely despite randomly chosen failures."""

    length = 6  # Number of failures per run, drawn by weight from the `@act` methods.

    def __init__(self, t: LiveHarness) -> None:
        super().__init__(t.trial)
        self.t = t
        self.circle: MockGroup  # The mock voters, and the channel that currently serves the client.
        self.view = 0

    async def begin(self) -> None:
        await self.t.bystander()  # An idle peer, which the node must keep pinging.
        self.circle = await mock_group(self.t, blocks=1)
        # The first leader is a member too. If it never answered, the client would wait longer each time it tried there.
        self.circle.voters.append(self.circle.serving.peer)

    async def _wait_for_resume(self) -> Resumed:
        """Wait for the client's RESUME at any voter, and serve from there in the next view."""
        resumed = await self.circle.anywhere()
        server = self.circle.serving
        server.peer, server.channel = resumed.peer, resumed.channel
        self.view += 1
        return resumed

    async def _accept_resume(self) -> None:
        """Answer RESUME correctly and send a few more tokens. The view may have another numeric profile, unless the
        client asked for one (clauses Q-45, Q-50)."""
        server = self.circle.serving
        new_profile = server.session.contract.profile is None and self.rng.random() < 0.5
        changes = {"profile": self.rng.randbytes(32), "profile_text": ""} if new_profile else {}
        await server.say(server.opened_of(view=self.view, **changes))
        if len(server.session.committed) + 2 < len(server.stream):
            await server.send(self.rng.randint(1, 2))
        await server.peer.alive("H-2")

    @act(3)
    async def voter_gives_up(self) -> str:
        """Interrupt the stream with a retryable error. The client must resume it."""
        server = self.circle.serving
        code = self.rng.choice((ErrorCode.VIEW_STALE, ErrorCode.OVERLOADED, ErrorCode.QUORUM_LOST))
        await server.say(Error(code=int(code), clause="Q-54", text="says the suite"))
        await self._wait_for_resume()
        await self._accept_resume()
        return f"the serving node sends {code.name}"

    @act(2)
    async def voter_dies(self) -> str:
        """Drop the serving node's connection and reconnect it. The client must resume the stream."""
        old = self.circle.serving.peer
        await old.hang_up()
        self.circle.voters.remove(old)
        self.circle.voters.append(await self.t.connect(Role.VOTER, identity=old.identity, name="voter"))
        await self._wait_for_resume()
        await self._accept_resume()
        return "the serving node dies"

    @act(2)
    async def nobody_serves_it(self) -> str:
        """Refuse RESUME at every voter for a while. The client must keep trying."""
        server, count = self.circle.serving, self.rng.randint(2, 4)
        await server.say(Error(code=int(ErrorCode.QUORUM_LOST), clause="Q-54", text="says the suite"))
        for _ in range(count):
            resumed = await self._wait_for_resume()
            code = self.rng.choice((ErrorCode.SESSION_UNKNOWN, ErrorCode.OVERLOADED))
            await resumed.peer.send(
                Error(code=int(code), clause="Q-50", text="simulated by the suite"), resumed.channel
            )
        await self._wait_for_resume()
        await self._accept_resume()
        return f"RESUME is refused {count} times in a row"

    @act(3)
    async def voter_of_another_target(self) -> str:
        """Answer with another model. The client must refuse its tokens (clause S-14) and resume elsewhere."""
        server = self.circle.serving
        await server.say(Error(code=int(ErrorCode.VIEW_STALE), clause="Q-54", text="says the suite"))
        await self._wait_for_resume()
        wrong = server.opened_of(view=self.view, model=f"{server.session.model.name},d=9")
        await server.say(wrong, wild=True)  # Deliberately invalid, so exempt from the suite's own checks.
        await server.peer.refused(server.channel, "S-14", ErrorCode.MODEL_UNAVAILABLE)
        await self._wait_for_resume()
        await self._accept_resume()
        return "a voter sends OPENED with another model"

    async def end(self) -> None:
        await self.circle.serving.send_all()
        await expect_accepted(self.circle.serving)


register_scenario(
    ClientScenario,
    "The serving node fails repeatedly: the client resumes where it stopped, and only with the same model",
    "Q-50", "Q-53", "S-8", "S-14",
    role=Role.CLIENT, count=2,
)  # fmt: skip
