"""Randomized `quorum` leader scenario: it gains and loses views while its voters and verifiers change."""

from __future__ import annotations

from dataclasses import dataclass, field

import trio

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.voting import Group
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.peer_scenario import MockPeerScenario
from conformance.live._kit.random_scenario import act, register_scenario, retry_if_overloaded
from conformance.live._kit.sessions import Prefix, Session, make_session
from conformance.live._kit.voter import MockMember
from conformance.verdict import Failed
from dsdproto.registry import CommitProfile, DismissReason, ErrorCode, Finish, Role
from dsdproto.wire.messages import Block, Close, End, Error, Open, Opened, Resume

FINISH_TIMEOUT_S = 40.0
"""Seconds for a stream to end once faults have stopped, including any view changes."""
MAX_SESSIONS = 3
RESUME_DELAY_S = 0.1  # Seconds before a client resumes after an ERROR.
REFUSAL_TIMEOUT_S = 1.5  # Seconds to wait for a mock member to refuse the node's stale view.
SETTLE_S = 0.4
"""Seconds for the node to act on what it has read."""
QUIET_S = 1.6
"""Seconds to watch after the last stream, during which no new view should be requested."""


@dataclass(eq=False)
class Client:
    """A mock client that reads to the end, and resumes at the node under test when interrupted."""

    t: LiveHarness
    session: Session
    peer: Peer
    channel: int
    tokens: Prefix
    closes: bool = False  # Whether it chose to close the session early.
    over: bool = False  # Whether it has finished reading.
    failed: str = ""  # The ERROR that ended the stream, if any.
    change: trio.Event = field(default_factory=trio.Event)  # Set when reading finishes.

    async def read(self) -> None:
        while not self.over:
            arrival = await self.peer.next(self.channel)
            match arrival and arrival.message:
                case Block() as block:
                    self.tokens += block.tokens
                case End() as end:
                    self._check_stream(end)
                    break
                case Error(code=ErrorCode.SESSION_UNKNOWN | ErrorCode.PREFIX_UNKNOWN) as error:
                    self.failed = described(error)
                    break
                case Error():
                    await trio.sleep(RESUME_DELAY_S)
                    await self.resume()
                case Opened():
                    continue
                case _:
                    return  # The client has disconnected, and may reconnect.
        self.over = True
        self.change.set()

    async def resume(self) -> None:
        digest = self.session.digest_of(self.tokens)
        self.channel = await self.peer.open(Resume(session=self.session.id, position=len(self.tokens), digest=digest))

    def _check_stream(self, end: End) -> None:
        stream, finish = self.session.stream()
        if self.closes and end.finish == Finish.CLOSED:
            stream, finish = stream[: len(self.tokens) - len(self.session.prompt)], Finish.CLOSED
        if (self.tokens[len(self.session.prompt) :], end.finish) != (stream, finish):
            reason = "the stream differs from what the target alone produces"
            raise Failed(
                "S-17", reason, (len(stream), finish.name), (len(self.tokens), end.finish), fields="tokens finish"
            )


class GroupScenario(MockPeerScenario):
    """The node under test opens sessions or takes them over in view 1. The suite plays the other members."""

    length = 14  # Number of `@act` methods drawn per run. `MockPeerScenario` adds those for verifiers and drafters.

    def __init__(self, t: LiveHarness) -> None:
        super().__init__(t)
        self.members: list[MockMember] = []
        self.clients: list[Client] = []

    async def begin(self) -> None:
        await self.t.need_role(Role.VOTER)
        await self.t.keep("voters")  # Keep other cases from connecting voters until this one ends.
        await super().begin()
        for name in ("first", "last"):
            member = MockMember(self.t, self.model, self.t.identity(name))
            await member.link()
            self.members.append(member)

    def _session(self) -> Session:
        # Greedy, or 0.8 in 16-bit fixed point.
        tokens, temperature = self.rng.randint(40, 150), self.rng.choice((0, 52429))
        profile = int(CommitProfile.QUORUM)
        return make_session(self.rng, self.model, max_tokens=tokens, temperature=temperature, commit_profile=profile)

    @property
    def _active_clients(self) -> list[Client]:
        return [client for client in self.clients if not client.over]

    def _start_reading(self, client: Client) -> None:
        self.clients.append(client)
        self.t.nursery.start_soon(client.read)

    # ------------------------------------------------------------ sessions

    @act(5)
    async def client_opens(self) -> str | None:
        if len(self._active_clients) >= MAX_SESSIONS:
            return None
        session, count = self._session(), self.rng.choice((0, 1, 2, 8))
        peer = await self.t.connect(Role.CLIENT)

        async def begin() -> int:
            session.id = self.rng.randbytes(16)
            channel = await peer.open(
                Open(session=session.id, contract=session.contract, max_drafters=count, origins=0)
            )
            await peer.expect(Opened, channel, "L-3")
            return channel

        channel = await retry_if_overloaded(self.trial, begin)
        self._start_reading(Client(self.t, session, peer, channel, session.prompt))
        return f"a client opens a session of {session.contract.max_tokens} tokens, {count} drafters at most"

    @act(5)
    async def session_is_inherited(self) -> str | None:
        """Lead a session for some blocks as a mock member, then resign. The next view is the node's."""
        if len(self._active_clients) >= MAX_SESSIONS:
            return None
        session, count, (first, last) = self._session(), self.rng.choice((0, 1, 2)), self.members
        node_id = (await self.t.hello()).node_id
        group = Group(self.t, session, first.identity, last.identity, node_id)
        leader = await group.lead(peer=first.peer, max_drafters=count)
        log, (stream, finish) = session.prompt, session.stream()
        blocks = self.rng.randint(1, 4)
        size = -(-len(stream) // blocks) if self.rng.random() < 0.2 else 3
        for number in range(blocks):
            tokens = stream[number * size : (number + 1) * size]
            whole = len(log) + len(tokens) == len(session.prompt) + len(stream)
            await leader.prepare(log, tokens, int(finish) if whole else None)
            log += tokens
        height = self.rng.randint(1, blocks)
        await leader.commit(height)
        known = len(leader.blocks[height])
        for member in (first, last) if self.rng.random() < 0.5 else (first,):
            ledger = member.seat(session.id)  # The mock voter's record of this session.
            ledger.log, ledger.label, ledger.known = log, (0, blocks), known
            ledger.finish = int(finish) if len(log) == len(session.prompt) + len(stream) else None
        peer = await self.t.connect(Role.CLIENT)
        client = Client(self.t, session, peer, 0, log[: self.rng.randint(len(session.prompt), known)])
        await client.resume()
        self._start_reading(client)
        await leader.dismiss(int(DismissReason.RESIGNED))
        return f"the node takes over a session after {blocks} blocks, {count} drafters at most"

    @act(2)
    async def client_stays_away(self) -> str | None:
        """Disconnect a client and resume later. The stream continues meanwhile (clause L-14)."""
        if not self._active_clients:
            return None
        client = self.rng.choice(self._active_clients)
        await client.peer.hang_up()
        await trio.sleep(self.rng.uniform(0.0, 0.3))
        client.peer = await self.t.connect(Role.CLIENT)
        await client.resume()
        self.t.nursery.start_soon(client.read)
        return "a client is lost, and resumes"

    @act(1)
    async def client_closes(self) -> str | None:
        if not self._active_clients:
            return None
        client = self.rng.choice(self._active_clients)
        client.closes = True
        if client.channel in client.peer.channels.open:
            await client.peer.send(Close(), client.channel)
        return "a client closes its session"

    # ------------------------------------------------------------ views

    @act(3)
    async def higher_view(self) -> str | None:
        """Make a member promise a higher view. The node resigns, and leads again when its turn comes."""
        led = [(member, key) for member in self.members for key, ledger in member.seats.items() if ledger.enlists]
        active = {client.session.id for client in self._active_clients}
        led = [(member, key) for member, key in led if key in active]
        if not led:
            return None
        member, session = self.rng.choice(led)
        member.stale[session] = member.seats[session].enlists[-1].view
        refusals = member.refusals
        with trio.move_on_after(REFUSAL_TIMEOUT_S):
            while member.refusals == refusals:
                await trio.sleep(0.01)
        if member.refusals != refusals:
            # Outside the timeout, because canceling a PING in mid-send breaks the TLS stream.
            await member.peer.alive("H-2")
            await trio.sleep(SETTLE_S)
        return "a member has promised a higher view"

    @act(2)
    async def member_restarts(self) -> str:
        member = self.rng.choice(self.members)
        how = await self.gone(member.peer)
        await trio.sleep(self.rng.choice((0.0, 0.2)))
        await member.link()
        return f"a member {how}, and is back"

    @act(2)
    async def target_changes(self) -> str | None:
        """Replace all verifiers by one with another numeric profile, which only later views may use."""
        old, self.verifiers = self.verifiers, []
        await self.verifier(self.rng.randbytes(32))
        for verifier in old:
            await verifier.peer.leave()
        for member in self.members:
            for key, ledger in member.seats.items():
                if ledger.enlists:
                    member.stale[key] = ledger.enlists[-1].view
        return "the target has another numeric profile from now on"

    async def end(self) -> None:
        await super().end()
        for client in self.clients:
            with trio.move_on_after(self.trial.seconds(FINISH_TIMEOUT_S)):
                while not client.over:
                    await client.change.wait()
                if client.failed:
                    raise Failed("Q-50", "a voter fails to resume a session that it replicates", "END", client.failed)
                continue
            reason = "a `quorum` stream stalls although all required peers are connected"
            raise Failed("Q-41", reason, "further blocks", f"{len(client.tokens)} tokens", timed=True)
        await trio.sleep(QUIET_S)


register_scenario(
    GroupScenario,
    "A `quorum` leader gains and loses views while its peers change: each stream is exact and ends once",
    "Q-31", "Q-32", "Q-37", "Q-40", "Q-43", "Q-45", "ROLE-1",
    role=Role.LEADER, count=2, name="group",
)  # fmt: skip
