"""The suite lets a client withdraw its RESUME from a slow voter (clause Q-53)."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import trio

from conformance.case import load
from conformance.live._kit.failover import MockGroup
from conformance.live._kit.sessions import Model, make_session
from conformance.trial import Trial
from dsdproto.wire.messages import Resume


class Voter:
    """A peer that was sent RESUME on each of ``channels``, of which the client has not closed ``still_open``."""

    def __init__(self, message: Resume, channels: list[int], still_open: set[int]) -> None:
        self.waiting = [(channel, message) for channel in channels]
        self.channels = SimpleNamespace(open=still_open)

    async def next_opening(self, *_: type) -> tuple[int, Resume] | None:
        return self.waiting.pop(0) if self.waiting else None


def test_a_resume_that_the_client_has_withdrawn_is_not_served() -> None:
    session = make_session(random.Random(1), Model(8))
    message = Resume(session=session.id, position=session.position, digest=session.digest)
    serving: Any = SimpleNamespace(t=SimpleNamespace(trial=Trial(load()["lives/client-1"], seed=1)), session=session)
    voters: Any = [Voter(message, [2], set()), Voter(message, [4, 6], {6})]
    found = trio.run(MockGroup(serving, voters).anywhere)
    assert (found.peer, found.channel) == (voters[1], 6)
