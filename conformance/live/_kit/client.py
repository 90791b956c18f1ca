"""The mock client. It reads a stream from a leader or resumes it at a voter, and compares it with the target's."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

import trio

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.voting import Group
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.sessions import Session, make_session
from conformance.verdict import Failed, Wrong
from dsdproto.registry import CommitProfile, Finish, Role
from dsdproto.wire.messages import Block, End, Open, Opened, Resume


@dataclass
class Stream:
    """The client's side of one session: what it has received so far."""

    peer: Peer
    channel: int
    session: Session
    origins: bool
    opened: Opened | None = None
    end: End | None = None
    blocks: list[Block] = field(default_factory=list)
    known: dict[int, bytes] = field(default_factory=dict)
    """drafter number -> node id"""
    logprobs: int | None = None
    """of OPEN"""

    async def start(self) -> Opened:
        opened = await self.peer.expect(Opened, self.channel, "S-1", within=8.0)
        self.peer.check_channel(self.channel)
        self.opened = opened
        return opened

    async def step(self, within: float | None = None) -> Block | End:
        """The next BLOCK or END."""
        with trio.move_on_after(self.peer.trial.seconds(within or 5.0)):
            arrival = await self.peer.next(self.channel)
            message = arrival.message if arrival is not None else None
            if isinstance(message, Block | End):
                self.take(message)
                return message
            got = described(message) if message is not None else self.peer.ended
            raise Failed("S-8", "the stream breaks off before END", "BLOCK or END", got)
        raise Failed("S-8", "the stream stalls", "BLOCK or END", "nothing", timed=True)

    def take(self, message: Any) -> bool:
        """Follow a message of the leader. Return whether the stream has ended with it."""
        self.peer.check_channel(self.channel)
        if isinstance(message, Block):
            self._block(message)
        elif isinstance(message, End):
            self.end = message
        return isinstance(message, End)

    async def finish(self, within: float | None = None) -> End:
        """Read to the end, and compare with the target alone."""
        while not isinstance(await self.step(within), End):
            continue
        assert self.end is not None
        self.whole()
        return self.end

    def whole(self) -> None:
        """Behind END: the stream is that of the target alone."""
        assert self.end is not None
        if self.end.finish != Finish.CLOSED:
            twin = replace(self.session, committed=[])
            stream, finish = twin.stream()
            if tuple(self.session.committed) != stream:
                said = "the streamed tokens differ from the target model's output"
                raise Failed("S-17", said, stream, tuple(self.session.committed))
            if self.end.finish != int(finish):
                raise Wrong("S-9", "the stream has the wrong finish reason", finish.name, self.end.finish)

    def _block(self, block: Block) -> None:
        session = self.session
        logprobs = session.logprobs(block.tokens, self.logprobs)
        if block.logprobs != logprobs:
            raise Wrong("S-23", "`logprobs` of a BLOCK are not those of its tokens", logprobs, block.logprobs)
        for token in block.tokens:
            if session.finish_at(session.tokens) is not None:
                raise Wrong("S-8", "a BLOCK has a token after the one that ended the stream", "END", token)
            right = session.say(session.tokens)
            if token != right:
                said = f"the token at position {session.position} differs from the target model's output"
                raise Failed("S-17", said, right, token)
            session.extend((token,))
        self.known.update((entry.number, entry.node_id) for entry in block.drafters or ())
        self.blocks.append(block)


async def open_stream(
    t: LiveHarness,
    session: Session,
    *,
    max_drafters: int = 8,
    origins: bool = False,
    followers: int | None = None,
    domain: bytes | None = None,
    logprobs: int | None = None,
    receipt: int | None = None,
    guest: bytes | None = None,
    remember: int | None = None,
    retention_s: int | None = None,
    disk: int | None = None,
    branches: tuple[int, ...] | None = None,
    caller: bytes | None = None,
    peer: Peer | None = None,
    **hello: Any,
) -> Stream:
    """OPEN, from a client of its own unless ``peer`` is one."""
    peer = peer or await t.connect(Role.CLIENT, **hello)
    message = Open(
        session=session.id,
        contract=session.contract,
        max_drafters=max_drafters,
        origins=int(origins),
        followers=followers,
        domain=domain,
        logprobs=logprobs,
        receipt=receipt,
        guest=guest,
        remember=remember,
        retention_s=retention_s,
        disk=disk,
        branches=branches,
        caller=caller,
    )
    return Stream(peer, await peer.open(message), session, origins, logprobs=logprobs)


def solo_session(t: LiveHarness, **changes: Any) -> Session:
    """A session in a vocabulary that only this case uses."""
    return make_session(t.rng, t.own_model(), **changes)


def quorum_session(t: LiveHarness, **changes: Any) -> Session:
    return solo_session(t, commit_profile=int(CommitProfile.QUORUM), **changes)


async def run_stream(t: LiveHarness, session: Session, **options: Any) -> Stream:
    """From OPEN to END."""
    stream = await open_stream(t, session, **options)
    await stream.start()
    await stream.finish()
    return stream


@dataclass
class ResumedClient:
    """A client that resumed at the testee."""

    peer: Peer
    channel: int
    group: Group
    tokens: tuple[int, ...]
    """the whole prefix that it holds"""
    opened: Opened | None = None
    end: End | None = None

    async def started(self, view: int | None = None) -> Opened:
        opened = await self.peer.expect(Opened, self.channel, "Q-50")
        self.peer.check_channel(self.channel)
        for said, right, got in (
            ("OPENED has another group", self.group.ids, opened.group),
            ("OPENED names another view than was promised", opened.view if view is None else view, opened.view),
            ("OPENED names another model", self.group.session.model.name, opened.model),
        ):
            if right != got:
                raise Failed("Q-50", said, right, got)
        self.opened = opened
        return opened

    async def read_to(self, wanted: tuple[int, ...], *, within: float | None = None) -> None:
        """BLOCKs up to the prefix ``wanted``, not a token more or less. ``within``: seconds for each."""
        while len(self.tokens) < len(wanted):
            block = await self.peer.expect(Block, self.channel, "Q-50", within=within)
            self.peer.check_channel(self.channel)
            self.tokens += block.tokens
            if self.tokens != wanted[: len(self.tokens)]:
                said = "a voter delivers tokens that are uncommitted or differ from the committed ones"
                raise Failed("Q-51", said, wanted, self.tokens)

    async def ends(self, finish: int, *, within: float | None = None) -> End:
        end = await self.peer.expect(End, self.channel, "Q-50", within=within)
        self.peer.check_channel(self.channel)
        if end.finish != finish:
            raise Wrong("S-10", "END does not have the stream's finish reason", finish, end.finish)
        self.end = end
        return end


async def resume(
    t: LiveHarness, group: Group, tokens: tuple[int, ...], *, digest: bytes | None = None, peer: Peer | None = None
) -> ResumedClient:
    """RESUME with the prefix ``tokens``, from a client of its own unless ``peer`` is one."""
    return await resume_at(peer or await t.connect(Role.CLIENT), group, tokens, digest)


async def resume_at(peer: Peer, group: Group, tokens: tuple[int, ...], digest: bytes | None = None) -> ResumedClient:
    name = group.session.digest_of(tokens) if digest is None else digest
    message = Resume(session=group.session.id, position=len(tokens), digest=name)
    return ResumedClient(peer, await peer.open(message), group, tokens)
