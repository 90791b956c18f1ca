"""Randomized verifier test: mock leaders assign, verify and release sessions, use the node as a standby, and crash."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import Assignment, assign
from conformance.live._kit.peer import Peer
from conformance.live._kit.random_scenario import FEATURES, RandomScenario, act, register_scenario, retry_if_overloaded
from conformance.live._kit.sessions import Session
from dsdproto.registry import Feature, Role
from dsdproto.wire.messages import Follow, Followed

MAX_SESSIONS = 4  # Maximum number of long-lived sessions at once.
BURST_SESSIONS = 5  # Number of short-lived sessions in a burst.


@dataclass(eq=False)
class AssignedSession:
    """A session at the verifier. ``follows`` is set while the verifier is only a standby for it."""

    assignment: Assignment
    follows: bool = False

    @property
    def over(self) -> bool:
        session = self.assignment.session
        return session.finish_at(session.tokens) is not None


class VerifierScenario(RandomScenario):
    length = 24  # Number of `@act` methods that a run draws at random, by weight.

    def __init__(self, t: LiveHarness) -> None:
        super().__init__(t.trial)
        self.t = t
        self.leaders: list[Peer] = []
        self.works: list[AssignedSession] = []  # The sessions currently open at the verifier.

    async def begin(self) -> None:
        await self.t.bystander()  # An idle peer, which the node must keep pinging.
        await self._connect_leader()

    async def _connect_leader(self) -> None:
        self.leaders.append(await self.t.connect(features=self.rng.choice(FEATURES)))

    async def _assign(self, peer: Peer, session: Session) -> None:
        self.works.append(AssignedSession(await retry_if_overloaded(self.trial, partial(assign, peer, session))))

    def _random_session(self, feature: Feature | None = None) -> AssignedSession | None:
        active = [entry for entry in self.works if not entry.over]
        active = [entry for entry in active if feature is None or feature in entry.assignment.peer.features]
        return self.rng.choice(active) if active else None

    @act(6)
    async def session_begins(self) -> str | None:
        if len(self.works) >= MAX_SESSIONS:
            return None
        # Greedy, or 0.8 in 16-bit fixed point.
        session = await self.t.session(max_tokens=self.rng.randint(8, 40), temperature=self.rng.choice((0, 52429)))
        await self._assign(self.rng.choice(self.leaders), session)
        return "a session is assigned"

    @act(10)
    async def rounds(self) -> str | None:
        """Have up to three draft sequences verified in a random session."""
        entry = self._random_session()
        if entry is None:
            return None
        entry.follows = False
        count = self.rng.randint(1, 3)
        for _ in range(count):
            if not entry.over:
                session = entry.assignment.session
                drafts = session.drafts(self.rng.randint(0, 5))
                if drafts and session.model.known and self.rng.random() < 0.4:
                    # Make the last draft token wrong.
                    drafts = (*drafts[:-1], *session.other(session.tokens + drafts[:-1]))
                await entry.assignment.ask(drafts)  # Run one VERIFY round and check its verdict.
        return f"{count} rounds"

    @act(4)
    async def reads_along(self) -> str | None:
        """Use the verifier as a standby: send it tokens verified elsewhere, and wait until it acknowledges them."""
        entry = self._random_session(Feature.FOLLOWERS)
        if entry is None:
            return None
        session, peer, channel = entry.assignment.session, entry.assignment.peer, entry.assignment.channel
        if not session.model.known:  # Only the test model's output is predictable.
            return None
        tokens = session.ahead(self.rng.randint(1, 6))
        while tokens and any(session.finish_at(session.tokens + tokens[: n + 1]) for n in range(len(tokens))):
            tokens = tokens[:-1]
        extended = session.tokens + tokens
        if not tokens or session.finish_at(extended) is not None:
            return None
        await peer.send(Follow(position=session.position, base=session.short, tokens=tokens), channel)
        session.extend(tokens)
        while (await peer.expect(Followed, channel, "V-15", within=10.0)).position < session.position:
            continue
        entry.follows = True
        if self.rng.random() < 0.5 and not entry.over:
            await entry.assignment.ask(session.drafts(2))
            entry.follows = False
        return f"it follows {len(tokens)} tokens{'' if entry.follows else ', and is asked for the next ones'}"

    @act(3)
    async def session_goes(self) -> str | None:
        """Release a session, perhaps with a VERIFY pending, and perhaps assign it again with its verified tokens."""
        entry = self._random_session()
        if entry is None:
            return None
        assignment = entry.assignment
        if self.rng.random() < 0.4:
            await assignment.peer.send(assignment.request(), assignment.channel)
        await assignment.release()
        await assignment.peer.alive("H-2")
        self.works.remove(entry)
        if self.rng.random() < 0.6:
            await self._assign(self.rng.choice(self.leaders), entry.assignment.session)
            return "a session is released and assigned again"
        return "a session is released"

    @act(3)
    async def leader_changes(self) -> str:
        """Kill a leader. Another one continues some of its sessions."""
        old = self.rng.choice(self.leaders)
        await self._connect_leader()
        self.leaders.remove(old)
        await old.hang_up()
        orphans = [entry for entry in self.works if entry.assignment.peer is old]
        self.works = [entry for entry in self.works if entry.assignment.peer is not old]
        reassigned = [entry for entry in orphans if not entry.over and self.rng.random() < 0.5]
        for entry in reassigned:
            await self._assign(self.leaders[-1], entry.assignment.session)
        return f"a leader dies with {len(orphans)} sessions, {len(reassigned)} go on at another one"

    @act(2)
    async def crowd_comes_and_goes(self) -> str:
        """Assign many sessions, then release them or drop their link."""
        peer = await self.t.connect(name="crowd")
        assignments = []
        for _ in range(BURST_SESSIONS):
            session = await self.t.session(max_tokens=4)
            assignments.append(await retry_if_overloaded(self.trial, partial(assign, peer, session)))
        if self.rng.random() < 0.5:
            for assignment in assignments:
                await assignment.release()
            await peer.alive("H-2")
            await peer.leave()
            return f"{BURST_SESSIONS} sessions are assigned and released"
        await peer.hang_up()
        return f"{BURST_SESSIONS} sessions are assigned and lost"

    async def end(self) -> None:
        for entry in self.works:
            while not entry.over:
                await entry.assignment.ask(entry.assignment.session.drafts(3))
            await entry.assignment.release()


register_scenario(
    VerifierScenario,
    "Leaders send ASSIGN, VERIFY and FOLLOW, die and return: each verdict is exact, and capacity is freed",
    "V-2", "V-9", "V-10", "V-12",
    role=Role.VERIFIER, count=2, since="draft-2",
)  # fmt: skip
