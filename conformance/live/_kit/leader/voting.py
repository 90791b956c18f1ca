"""The leader's side of a commit channel, and groups of which the testee is a member."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Protocol

import trio

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.peer import Peer
from conformance.live._kit.sessions import Model, Session, make_session
from conformance.reach.pki import Identity
from conformance.trial import Trial
from conformance.verdict import Failed, Wrong
from dsdproto.registry import CommitProfile, Role
from dsdproto.wire.messages import Commit, Dismiss, Enlist, Enlisted, Prepare, Vote


class Connects(Protocol):
    """A way to the testee."""

    async def connect(self, *roles: Role, identity: Identity, name: str, **hello: Any) -> Peer: ...


class Surroundings(Connects, Protocol):
    """That, for as long as a case lasts."""

    @property
    def trial(self) -> Trial: ...

    @property
    def nursery(self) -> trio.Nursery: ...


@dataclass
class Group:
    """Three members: two nodes of the suite, and the testee between them.

    Views 0, 3, 6 belong to ``first``, views 1, 4 to the testee, views 2, 5 to ``last`` (clause Q-2).
    """

    t: Connects
    session: Session
    first: Identity
    last: Identity
    testee: bytes

    @property
    def ids(self) -> bytes:
        return self.first.node_id + self.testee + self.last.node_id

    def enlist_of(self, view: int, committed: int | None = None, **changes: Any) -> Enlist:
        """ENLIST as the leader of ``view`` says it; ``committed`` is by default the end of the prompt."""
        model = self.session.model
        values: dict[str, Any] = {
            "session": self.session.id,
            "contract": self.session.contract,
            "group": self.ids,
            "view": view,
            "committed": len(self.session.prompt) if committed is None else committed,
            "model": model.name,
            "profile": model.profile,
            "profile_text": model.profile_text,
            "max_drafters": 0,
            **changes,
        }
        return Enlist(**values)

    def leader_of(self, view: int) -> Identity:
        return (self.first, self.first, self.last)[view % 3]

    async def link(self, view: int, *roles: Role, **hello: Any) -> Peer:
        """A link from the node that leads ``view``."""
        name = "first" if view % 3 == 0 else "last"
        return await self.t.connect(*(roles or (Role.LEADER,)), identity=self.leader_of(view), name=name, **hello)

    async def lead(
        self, view: int = 0, committed: int | None = None, peer: Peer | None = None, **changes: Any
    ) -> LeaderChannel:
        """Enlist the testee for ``view``."""
        # The script skips a real leader's steps, to put the voter into each of the states that its own rules cover.
        self.t.trial.referee.mocks.allow("Q-30", "Q-32", "Q-33", "Q-45")
        peer = peer or await self.link(view)
        message = self.enlist_of(view, committed, **changes)
        channel = await peer.open(message)
        answer = await peer.expect(Enlisted, channel, "Q-10")
        return LeaderChannel(self, peer, channel, view, answer, height=answer.height)

    def check_report(
        self, answer: Enlisted, view: int, height: int, log: tuple[int, ...], known: int, asked: int
    ) -> None:
        """ENLISTED describes this log (clause Q-17). ``log``: the whole prefix; ``known``: what is committed of it."""
        for field_, right, got in (
            ("view", view, answer.view),
            ("height", height, answer.height),
            ("committed", known, answer.committed),
            ("position", len(log), answer.position),
            ("digest", self.session.digest_of(log), answer.digest),
            ("tokens", log[asked:], answer.tokens),
        ):
            if right != got:
                raise Failed("Q-17", f"ENLISTED does not describe the voter's log: `{field_}`", right, got)


@dataclass
class LeaderChannel:
    """One view's commit channel at the testee."""

    group: Group
    peer: Peer
    channel: int
    view: int
    answer: Enlisted
    height: int = 0
    blocks: dict[int, tuple[int, ...]] = field(default_factory=dict)
    """height -> the whole prefix up to the end of that block"""

    def prepare_of(self, base: tuple[int, ...], tokens: tuple[int, ...], /, **changes: Any) -> Prepare:
        """PREPARE of the next block."""
        session = self.group.session
        values: dict[str, Any] = {
            "view": self.view,
            "height": self.height + 1,
            "position": len(base),
            "base": session.digest_of(base),
            "tokens": tokens,
            "digest": session.digest_of(base + tokens),
            **changes,
        }
        return Prepare(**values)

    async def prepare(self, base: tuple[int, ...], tokens: tuple[int, ...], finish: int | None = None) -> Vote:
        """Propose a block and await the vote (clause Q-24)."""
        message = self.prepare_of(base, tokens, finish=finish)
        await self.peer.send(message, self.channel)
        vote = await self.voted(message)
        self.height += 1
        self.blocks[self.height] = base + tokens
        return vote

    async def voted(self, message: Prepare) -> Vote:
        vote = await self.peer.expect(Vote, self.channel, "Q-24")
        wanted = (message.view, message.height, message.digest)
        if (vote.view, vote.height, vote.digest) != wanted:
            problem = "VOTE does not match its PREPARE"
            raise Wrong("Q-24", problem, wanted, (vote.view, vote.height, vote.digest), fields="view height digest")
        return vote

    def commit_of(self, height: int | None = None, /, **changes: Any) -> Commit:
        height = self.height if height is None else height
        end = self.blocks[height]
        values = {
            "view": self.view,
            "height": height,
            "position": len(end),
            "digest": self.group.session.digest_of(end),
        }
        return Commit(**{**values, **changes})

    async def commit(self, height: int | None = None) -> None:
        await self.peer.send(self.commit_of(height), self.channel)

    async def dismiss(self, reason: int) -> None:
        await self.peer.send(Dismiss(reason=reason), self.channel)


async def make_group(t: LiveHarness, model: Model | None = None, **changes: Any) -> Group:
    """A new session of a new group."""
    session = make_session(t.rng, model or t.own_model(), commit_profile=int(CommitProfile.QUORUM), **changes)
    testee = (await t.hello()).node_id
    return Group(t, session, t.identity("first"), t.identity("last"), testee)
