"""Randomized drafter test: mock leaders open sessions, accept or reject drafts, change the draft budget, and leave."""

from __future__ import annotations

from functools import partial

import trio

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.drafting import Attachment, attach
from conformance.live._kit.peer import Peer
from conformance.live._kit.random_scenario import FEATURES, RandomScenario, act, register_scenario, retry_if_overloaded
from dsdproto.registry import Feature, Role

MAX_SESSIONS = 4  # Maximum number of long-lived sessions at once.
BURST_SESSIONS = 5  # Number of short-lived sessions in a burst.
SETTLE_S = 0.3
"""Seconds for the drafter to act on what it has read."""


class DrafterScenario(RandomScenario):
    length = 24  # Number of `@act` methods that a run draws at random, by weight.

    def __init__(self, t: LiveHarness) -> None:
        super().__init__(t.trial)
        self.t = t
        self.leaders: list[Peer] = []
        self.works: list[Attachment] = []  # The mock leaders' open sessions at the drafter.

    async def begin(self) -> None:
        await self.t.bystander()  # An idle peer, which the node must keep pinging.
        await self._connect_leader()

    async def _connect_leader(self) -> None:
        self.leaders.append(await self.t.connect(features=self.rng.choice(FEATURES)))

    def _random_session(self) -> Attachment | None:
        active = [
            attachment for attachment in self.works if attachment.session.finish_at(attachment.session.tokens) is None
        ]
        return self.rng.choice(active) if active else None

    @act(5)
    async def session_begins(self) -> str | None:
        """Attach the drafter to a new session, often in mid-stream."""
        if len(self.works) >= MAX_SESSIONS:
            return None
        # Greedy, or 0.8 in 16-bit fixed point.
        session = await self.t.session(max_tokens=self.rng.randint(20, 80), temperature=self.rng.choice((0, 52429)))
        # Skip ahead in the target's output, if the suite can compute it.
        session.extend(session.ahead(self.rng.choice((0, 0, 3, 9))) if session.model.known else ())
        credit, window = self.rng.choice((0, 4, 16, 48)), self.rng.choice((1, 4, 8))
        peer, model = self.rng.choice(self.leaders), await self.t.model()
        width = self.rng.choice((1, 3)) if Feature.TREES in peer.features else 1
        begin = partial(attach, peer, session, model, credit=credit, window=window, width=width)
        self.works.append(await retry_if_overloaded(self.trial, begin))
        return f"the drafter is attached with a credit of {credit}"

    @act(12)
    async def prefix_moves(self) -> str | None:
        """Extend a session by up to four of the target's tokens, perhaps with a wrong token or a new draft budget."""
        attachment = self._random_session()
        if attachment is None:
            return None
        await attachment.take_waiting()  # Check the proposals received so far.
        session = attachment.session
        remaining = attachment.end - session.position - 1
        right = session.ahead(min(self.rng.randint(0, 4), max(remaining, 0))) if session.model.known else ()
        wrong = session.other(session.tokens + right)[:remaining] if self.rng.random() < 0.5 else ()
        credit = self.rng.choice((None, None, None, 0, 2, 8, 32))
        if not right and not wrong and credit is None:
            return None
        await attachment.advance(right + wrong, credit=credit)
        return f"ADVANCE by {len(right)} target tokens and {len(wrong)} others" + (
            f", credit {credit}" if credit is not None else ""
        )

    @act(3)
    async def it_is_heard(self) -> str | None:
        """Let both sides process the messages in flight."""
        for attachment in self.works:
            await attachment.peer.alive("H-2")
            await attachment.take_waiting()
        await trio.sleep(SETTLE_S)
        return "the drafter's proposals are read"

    @act(2)
    async def session_goes(self) -> str | None:
        attachment = self._random_session()
        if attachment is None:
            return None
        self.works.remove(attachment)
        await attachment.detach()
        await attachment.peer.alive("H-2")
        return "the drafter is detached"

    @act(2)
    async def leader_changes(self) -> str:
        old = self.rng.choice(self.leaders)
        await self._connect_leader()
        self.leaders.remove(old)
        self.works = [attachment for attachment in self.works if attachment.peer is not old]
        await old.hang_up()
        return "a leader dies, another one comes"

    @act(2)
    async def crowd_comes_and_goes(self) -> str:
        """Open a burst of sessions, then detach them or drop their connection."""
        peer, model = await self.t.connect(name="crowd"), await self.t.model()
        attachments = []
        for _ in range(BURST_SESSIONS):
            session = await self.t.session()
            attachments.append(await retry_if_overloaded(self.trial, partial(attach, peer, session, model, credit=0)))
        if self.rng.random() < 0.5:
            for attachment in attachments:
                await attachment.detach()
            await peer.alive("H-2")
            await peer.leave()
            return f"{BURST_SESSIONS} sessions come and are detached"
        await peer.hang_up()
        return f"{BURST_SESSIONS} sessions come and are lost"

    async def end(self) -> None:
        session = await self.t.session(max_tokens=40)
        attachment = await retry_if_overloaded(
            self.trial, partial(attach, self.leaders[-1], session, await self.t.model())
        )
        await attachment.works()  # The drafter must propose, or at least accept an ADVANCE.
        await attachment.follows()  # A valid ADVANCE must be accepted, and a misplaced one refused.


register_scenario(
    DrafterScenario,
    "Leaders attach a drafter, advance along or off its drafts, change its credit and die: all proposals conform",
    "D-2", "D-4", "D-6", "D-7", "D-10", "D-14",
    role=Role.DRAFTER, count=2,
)  # fmt: skip
