"""The base of the randomized scenarios in which mock leaders succeed each other at a voter under test."""

from __future__ import annotations

from conformance.live._kit.client import ResumedClient, resume_at
from conformance.live._kit.leader.voting import Group, LeaderChannel
from conformance.live._kit.peer import Peer
from conformance.live._kit.quorum import LEADER_AND_VOTER
from conformance.live._kit.random_scenario import RandomScenario, act
from conformance.trial import Trial
from dsdproto.registry import DismissReason, Finish

LONG_BLOCK_TOKENS = 300
"""More tokens than fit in one BLOCK."""
END_TIMEOUT_S = 6.0
"""Seconds for a node to learn that a stream has ended."""


class VotingScenario(RandomScenario):
    """Replicates one session's token log at a time, in a consensus group of two mocks and the node under test.

    The mocks lead in turn, because the node has no verifier for the target. Each random action returns a description
    of what it did, or None if it does not apply in the current state."""

    length = 20  # Number of `@act` methods that a run draws at random, by weight.

    def __init__(self, trial: Trial) -> None:
        super().__init__(trial)
        self.group: Group
        self.leading: LeaderChannel | None = None  # The current mock leader's channel to the voter.
        self.view = 0
        self.log: tuple[int, ...] = ()
        """All proposed tokens, including the prompt."""
        self.label = 0, 0
        """View and height of the last block that the node voted for."""
        self.committed = 0
        self.known = 0
        """Position up to which the node knows the log to be committed, since it was last started."""
        self.readers: list[ResumedClient] = []

    async def new_group(self) -> Group:
        """Return the group of a new session."""
        raise NotImplementedError

    async def client(self) -> Peer:
        """Connect a client."""
        raise NotImplementedError

    async def begin(self) -> None:
        self.group, self.view, self.label, self.readers = await self.new_group(), 0, (0, 0), []
        self.log = self.group.session.prompt
        self.committed = self.known = len(self.log)
        await self.lead()

    async def lead(self, committed: int | None = None) -> None:
        peer = await self.group.link(self.view, *LEADER_AND_VOTER)
        self.leading = await self.group.lead(self.view, committed, peer)

    async def propose(self, tokens: tuple[int, ...], finish: int | None = None) -> None:
        assert self.leading is not None
        if not self.leading.blocks:  # A view's first block starts at the voter's committed position (clause Q-33).
            known = self.leading.answer.committed
            await self.leading.prepare(self.log[:known], (*self.log[known:], *tokens), finish)
        else:
            await self.leading.prepare(self.log, tokens, finish)
        self.log += tokens
        self.label = self.view, self.leading.height

    @act(8)
    async def block_comes(self) -> str | None:
        if self.leading is None:
            return None
        count = self.rng.choice((1, 2, 5, LONG_BLOCK_TOKENS))
        # `v` is the vocabulary size.
        await self.propose(tuple(self.rng.randrange(4, self.group.session.model.v) for _ in range(count)))
        return f"a block of {count} tokens is stored"

    @act(5)
    async def block_is_committed(self) -> str | None:
        if self.leading is None or not self.leading.blocks:
            return None
        height = self.rng.choice(sorted(self.leading.blocks)[-2:])
        if len(self.leading.blocks[height]) <= self.known:
            return None
        await self.leading.commit(height)
        self.known = len(self.leading.blocks[height])
        self.committed = max(self.committed, self.known)
        return f"position {self.known} is committed"

    @act(4)
    async def leader_changes(self) -> str | None:
        """The leader dies or resigns. Then it returns in the same view, or the other member leads the next."""
        if self.leading is None:
            return None
        old, self.leading = self.leading, None
        if self.rng.random() < 0.5:
            await old.peer.hang_up()
        else:
            await old.dismiss(int(DismissReason.RESIGNED))
            await old.peer.alive("H-2")
            await old.peer.leave()
        back = self.rng.random() < 0.3
        await self.next_leader(back)
        return f"the leader {'comes back' if back else 'changes'}, view {self.view}"

    async def next_leader(self, back: bool = False) -> None:
        """Connect a leader and check the voter's log: in the same view if ``back``, else in a mock's next view."""
        if not back:
            self.view += 2 if self.view % 3 == 0 else 1  # Skip views 1, 4, 7, ..., which the node itself would lead.
        prompt = len(self.group.session.prompt)
        await self.lead(prompt)
        assert self.leading is not None
        self.known = self.leading.answer.committed
        self.group.check_report(self.leading.answer, *self.label, self.log, self.known, prompt)

    @act(4)
    async def client_comes(self) -> str | None:
        """Resume a client from a random committed position."""
        if self.known < self.committed:
            return None
        prompt = len(self.group.session.prompt)
        start = self.rng.choice((prompt, self.rng.randint(prompt, self.committed)))
        reader = await self.read(self.log[:start])
        await reader.read_to(self.log[: self.committed])
        return f"a client resumes from position {start}"

    async def read(self, tokens: tuple[int, ...]) -> ResumedClient:
        reader = await resume_at(await self.client(), self.group, tokens)
        await reader.started()
        self.readers.append(reader)
        return reader

    async def finish(self, *, told: bool = True) -> None:
        """Propose the end of the stream. If ``told``, also commit it."""
        if self.leading is None:
            await self.next_leader()
        await self.propose((7,), int(Finish.CLOSED))
        assert self.leading is not None
        if told:
            await self.leading.commit()
            self.known = self.committed = len(self.log)

    async def all_read(self) -> None:
        """Check that every client reads to the end, which the node may have to learn about first."""
        await self.read(self.group.session.prompt)
        for reader in self.readers:
            await reader.read_to(self.log, within=END_TIMEOUT_S)
            await reader.ends(int(Finish.CLOSED), within=END_TIMEOUT_S)
