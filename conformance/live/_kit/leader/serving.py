"""The leader's side of a client's session: what a client under test is served, right or wrong."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.other_models import PeriodicModel
from conformance.live._kit.peer import Peer
from conformance.live._kit.register import Recovery
from conformance.live._kit.sessions import NO_PROFILE, Model, NotTestModel, Session
from conformance.reach.pki import Identity
from conformance.verdict import Failed, Skipped, Unsupported
from dsdproto.registry import CommitProfile, Role
from dsdproto.wire.messages import Block, Contract, End, Open, Opened, Resume

RESUME_TIMEOUT_S = 12.0
MAX_STREAM_TOKENS = 512
"""A client may ask for any length. The mock leader then ends the stream with CONTEXT_FULL."""


def model_of(contract: Contract) -> Model:
    """The target that a contract is about: one of TM-1, or a stand-in for any other."""
    size, digest = contract.vocabulary_size, contract.vocabulary_digest
    stand_in = PeriodicModel(
        size, vocabulary=digest, title=contract.model or "any", claimed=contract.profile or NO_PROFILE
    )
    if not contract.model:
        fits = Model(size).digest == digest and contract.profile in (None, Model(size).profile)
        return Model(size) if fits else stand_in
    try:
        model = Model.parse(contract.model)
    except NotTestModel:
        return stand_in
    if (size, digest) != (model.v, model.digest):
        said = "the session's vocabulary size or digest differs from that of the test model TM-1"
        raise Failed("S-11", said, (model.v, model.digest), (size, digest), fields="vocabulary_size vocabulary_digest")
    return model


@dataclass
class MockServer:
    """One session of the client under test. ``session.committed`` is what it was sent in BLOCK messages."""

    t: LiveHarness
    peer: Peer
    channel: int
    open: Open
    session: Session
    stream: tuple[int, ...]
    finish: int
    group: bytes | None = None
    voter: Peer | None = None
    """The only other connected member of the group, if the case uses :meth:`interrupt`."""

    def opened_of(self, **changes: Any) -> Opened:
        model = self.session.model
        values: dict[str, Any] = {
            "position": self.session.position,
            "model": model.name,
            "profile": model.profile,
            "profile_text": model.profile_text,
            "group": self.group,
            "view": None if self.group is None else 0,
            **changes,
        }
        return Opened(**values)

    def need_tokens(self, count: int) -> None:
        """Raise Skipped unless the stream that the client requested has ``count`` more tokens."""
        if len(self.stream) - len(self.session.committed) < count:
            raise Skipped("this case needs a longer stream than the client's OPEN requests")

    def block_of(self, count: int = 2, **changes: Any) -> Block:
        """The next tokens of the stream."""
        at = len(self.session.committed)
        asked = self.open.origins and 5 in self.peer.features and self.group is None
        if "tokens" not in changes:
            self.need_tokens(count if "origins" in changes else 1)
        tokens = changes.get("tokens", self.stream[at : at + count])
        values: dict[str, Any] = {
            "position": self.session.position,
            "tokens": tokens,
            "origins": bytes(len(tokens)) if asked else None,
            **changes,
        }
        return Block(**values)

    def end_of(self, **changes: Any) -> End:
        values = {"finish": self.finish, "position": self.session.position, "digest": self.session.digest, **changes}
        return End(**values)

    async def say(self, message: Any, **how: Any) -> None:
        await self.peer.send(message, self.channel, **how)

    async def start(self, **how: Any) -> None:
        await self.say(self.opened_of(), **how)

    async def send(self, count: int = 2, **how: Any) -> None:
        """The next block."""
        block = self.block_of(count)
        await self.say(block, **how)
        self.session.extend(block.tokens)

    async def send_all(self, **how: Any) -> None:
        """The rest of the stream, and END."""
        while len(self.session.committed) < len(self.stream):
            await self.send(self.peer.rng.randint(1, 5), **how)
        await self.say(self.end_of(), **how)

    async def interrupt(self) -> None:
        """Disconnect the leader, and switch to the channel of the client's RESUME. OPENED is due next."""
        assert self.voter is not None
        await self.peer.alive("H-2")
        await self.peer.hang_up()
        self.peer = self.voter
        self.channel, resume = await self.peer.opening(Resume, "Q-53", within=RESUME_TIMEOUT_S)
        problem = "RESUME is not at the position that the client has reached"
        self.t.trial.expect("Q-50", problem, self.session.position, resume.position)


async def serve(
    t: LiveHarness,
    *,
    quorum: bool = False,
    identity: Identity | None = None,
    group: bytes | None = None,
    **hello: Any,
) -> MockServer:
    """As a leader, connect to the client under test and take the session that it opens."""
    roles = (Role.LEADER, Role.VOTER) if quorum else (Role.LEADER,)
    peer = await t.connect(*roles, identity=identity, name="leader", **hello)
    return await serve_over(t, peer, quorum=quorum, group=group)


async def serve_idle_quorum(t: LiveHarness, **hello: Any) -> MockServer:
    """Accept a `quorum` session that the case does not continue. The group's other voters never connect.

    If its OPEN stayed unanswered, the client could retry it at another case's leader when this case ends (S-20).
    """
    leader = t.identity("leader")
    serving = await serve(t, quorum=True, identity=leader, group=leader.node_id + t.rng.randbytes(64), **hello)
    await serving.start()
    return serving


async def serve_resumable(t: LiveHarness, **hello: Any) -> MockServer:
    """Like :func:`serve`, with a voter at which the client can resume."""
    if Role.LEADER in (await t.hello()).roles:
        await t.keep("voters")
    voter = await t.connect(Role.VOTER, **hello)
    leader = t.identity("leader")
    group = leader.node_id + voter.identity.node_id + t.rng.randbytes(32)
    serving = await serve(t, quorum=True, identity=leader, group=group, **hello)
    return replace(serving, voter=voter)


async def serve_after(t: LiveHarness, after: Recovery | None, **hello: Any) -> MockServer:
    """Return a session that awaits OPENED: a new one, or one that the client has resumed after its first block."""
    if after is None:
        return await serve(t, **hello)
    serving = await serve_resumable(t, **hello)
    await serving.start()
    await serving.send()
    serving.need_tokens(1)
    await serving.interrupt()
    return serving


async def serve_over(t: LiveHarness, peer: Peer, *, quorum: bool = False, group: bytes | None = None) -> MockServer:
    """Take the session that the client under test opens on this link."""
    channel, message = await peer.opening(Open, "S-1")
    contract = message.contract
    model = model_of(contract)
    session = Session(message.session, contract, model, max_context=len(contract.prompt) + MAX_STREAM_TOKENS)
    if quorum and contract.commit_profile == CommitProfile.SOLO:
        raise Unsupported("the client does not request the commit profile `quorum`")
    if (contract.commit_profile == CommitProfile.QUORUM) != quorum:
        said = "the client must request `quorum` if the leader is a voter, and `solo` otherwise (IMPLEMENTERS.md)"
        raise Failed("K-1", said, 2 if quorum else 0, contract.commit_profile)
    whole = replace(session, committed=[])
    stream, finish = whole.stream()
    return MockServer(t, peer, channel, message, session, stream, int(finish), group)


@dataclass
class Resumed:
    """The client has come to a voter."""

    serving: MockServer
    peer: Peer
    channel: int
    message: Resume


async def expect_accepted(serving: MockServer) -> None:
    """The client has nothing to say against what it was sent."""
    await serving.peer.alive("H-2")
    await serving.peer.silent(serving.channel, "S-8", 0.15)
