"""Randomized leader scenario: verifiers, drafters and clients join, leave, fail, hang and return."""

from __future__ import annotations

from dataclasses import dataclass, field

import trio

from conformance.live._kit.client import Stream, open_stream
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.peer import described
from conformance.live._kit.peer_scenario import MockPeerScenario
from conformance.live._kit.random_scenario import act, register_scenario
from conformance.live._kit.sessions import make_session
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire.messages import Close, Error, Opened

FINISH_TIMEOUT_S = 30.0
"""Seconds for a stream to end once faults have stopped."""
MAX_SESSIONS = 4


@dataclass(eq=False)
class Client:
    """A mock client and what it has read."""

    stream: Stream
    closes: bool = False  # Whether it has sent CLOSE.
    over: bool = False  # Whether no further message is expected.
    failed: str = ""  # The ERROR that ended the stream, if any.
    change: trio.Event = field(default_factory=trio.Event)  # Set when reading finishes.

    @property
    def left(self) -> int:
        """Number of tokens still to come."""
        session = self.stream.session
        return session.contract.max_tokens - len(session.committed)

    async def read(self) -> None:
        while not self.over and (arrival := await self.stream.peer.next(self.stream.channel)) is not None:
            if isinstance(arrival.message, Error):
                self.failed = described(arrival.message)
                break
            if self.stream.take(arrival.message):
                self.stream.whole()  # Check the tokens against the target's output.
                break
        self.over = True
        self.change.set()


class LeaderScenario(MockPeerScenario):
    """Adds client actions to those of the mock verifiers and drafters. A run draws `@act` methods by weight."""

    def __init__(self, t: LiveHarness) -> None:
        super().__init__(t)
        self.clients: list[Client] = []

    @act(7)
    async def client_opens(self) -> str | None:
        if sum(not client.over for client in self.clients) >= MAX_SESSIONS:
            return None
        count, tokens = self.rng.choice((0, 1, 2, 8)), self.rng.randint(40, 160)
        temperature = self.rng.choice((0, 52429))  # Greedy, or 0.8 in 16-bit fixed point.
        session = make_session(self.rng, self.model, max_tokens=tokens, temperature=temperature)
        origins, followers = self.rng.random() < 0.5, self.rng.choice((None, None, 1, 2))
        stream = await open_stream(self.t, session, max_drafters=count, origins=origins, followers=followers)
        await stream.start()
        client = Client(stream)
        self.clients.append(client)
        self.t.nursery.start_soon(client.read)
        return f"a client opens a session of {tokens} tokens, {count} drafters at most"

    def _random_client(self) -> Client | None:
        active = [client for client in self.clients if not client.over]
        return self.rng.choice(active) if active else None

    @act(2)
    async def client_goes(self) -> str | None:
        client = self._random_client()
        if client is None:
            return None
        peer, channel = client.stream.peer, client.stream.channel
        how = self.rng.choice(("hangs up", "leaves", "gives its session up"))
        client.over = True
        if how == "hangs up":
            await peer.hang_up()
        elif how == "leaves":
            await peer.leave()
        else:
            await peer.send(Error(code=ErrorCode.COMPUTE_FAILED, clause="S-20", text="enough"), channel)
        return f"a client {how}"

    @act(1)
    async def session_is_opened_twice(self) -> str | None:
        """Open a running session from another client. That must be refused and affect nothing (clause S-1)."""
        client = self._random_client()
        if client is None or client.closes:
            return None
        # The id of a session that has ended is free, so this one must not end before the second OPEN is read.
        async with self.verdicts:
            peer = await self.t.connect(Role.CLIENT)
            await client.stream.peer.alive("H-2")
            if client.over or client.left < 20:
                await peer.hang_up()
                return None
            stream = await open_stream(self.t, client.stream.session, peer=peer)
            answer = await peer.anything(stream.channel, "S-1", "SESSION_EXISTS")
        taken = isinstance(answer.message, Opened)
        if taken:
            raise Failed("S-1", "OPEN with the id of a running session is accepted", "SESSION_EXISTS", "OPENED")
        await peer.hang_up()
        return "somebody opens a session under an id that is in use"

    @act(1)
    async def client_closes(self) -> str | None:
        client = self._random_client()
        if client is None:
            return None
        client.closes = True
        await client.stream.peer.send(Close(), client.stream.channel)
        return "a client closes its session"

    async def end(self) -> None:
        await super().end()
        for client in self.clients:
            with trio.move_on_after(self.trial.seconds(FINISH_TIMEOUT_S)):
                while not client.over:
                    await client.change.wait()
                if client.failed:
                    reason = "a session failed although a verifier for its target was connected, or connected soon"
                    raise Failed("L-4", reason, "END", client.failed)
                continue
            reason = "a stream stalls although all required peers are connected"
            got = f"{len(client.stream.session.committed)} tokens"
            raise Failed("L-6", reason, "further blocks", got, timed=True)


register_scenario(
    LeaderScenario,
    "Verifiers, drafters and clients come, go and fail: each stream is exact, and nothing stays open",
    "L-4", "L-5", "L-6", "L-7", "L-13", "S-17",
    role=Role.LEADER, count=2,
)  # fmt: skip
