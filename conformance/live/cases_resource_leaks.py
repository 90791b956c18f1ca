"""Capacity leak cases: more sessions than a node can hold at once start and end in every possible way.

Afterwards, the node must still serve a normal session. Cases of one role with the same ``serial`` value run one
at a time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from conformance.live import hands as mocks
from conformance.live._random_scenario import retry_if_overloaded
from conformance.live._session_helpers import live_case
from conformance.live.drafting import attach
from conformance.live.peer import Peer
from conformance.live.sessions import Model, make_session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.live.verifying import assign
from dsdproto.registry import ErrorCode
from dsdproto.wire.messages import Close, Detach, Error, Open, Opened, Release

NUM_LINKS, SESSIONS_PER_LINK = 60, 5
"""Number of consecutive links, and of sessions on each."""
ABORT = Error(code=int(ErrorCode.COMPUTE_FAILED), clause="E-7", text="stopped by the suite")


async def _churn_sessions(
    t: LiveHarness, open_session: Callable[[Peer], Awaitable[int]], close_message: object
) -> None:
    """Start and end many sessions. The callback opens one on a link and returns its channel.

    Half of the links end gracefully, with a PING round trip and GOODBYE. The others are closed abruptly.
    """
    for number in range(NUM_LINKS):
        peer = await t.connect(name="crowd")
        channels = [await retry_if_overloaded(t.trial, partial(open_session, peer)) for _ in range(SESSIONS_PER_LINK)]
        # On every other link, end the sessions first, alternating between a normal close and an ERROR.
        for channel in channels if number % 2 else ():
            await peer.send(close_message if channel % 4 == 1 else ABORT, channel)
        if number % 4 > 1:
            await peer.alive("E-3")
            await peer.leave()
        else:
            await peer.hang_up()


@live_case("verifier/room-comes-back",
           "Hundreds of sessions are assigned, then released, failed or lost: capacity is freed", "V-9", "V-12", "CH-8",
           serial="lives")  # fmt: skip
async def verifier_capacity(t: LiveHarness) -> None:
    session = await t.session(max_tokens=4)

    async def open_session(peer: Peer) -> int:
        return (await assign(peer, session)).channel

    await _churn_sessions(t, open_session, Release())
    await t.happy_path()


@live_case("drafter/room-comes-back",
           "Hundreds of sessions are attached, then detached, failed or lost: capacity is freed", "D-2", "D-13", "CH-8",
           serial="lives")  # fmt: skip
async def drafter_capacity(t: LiveHarness) -> None:
    session, model = await t.session(max_tokens=4), await t.model()

    async def open_session(peer: Peer) -> int:
        return (await attach(peer, session, model, credit=0)).channel

    await _churn_sessions(t, open_session, Detach(reason=0))
    await t.happy_path()


@live_case("leader/room-comes-back", "Hundreds of sessions are opened, then closed, aborted or lost: capacity is freed",
           "L-2", "L-13", "S-15", serial="lives")  # fmt: skip
async def leader_capacity(t: LiveHarness) -> None:
    model = Model(t.site.vocabulary())

    async def never_answer(*_: object) -> None:
        """Make the mock verifier withhold its verdicts, so that no session gets beyond its first round."""

    await mocks.verifier(t, model, twist=never_answer)

    async def open_session(peer: Peer) -> int:
        session = make_session(t.rng, model, max_tokens=200, temperature=0)
        channel = await peer.open(Open(session=session.id, contract=session.contract, max_drafters=0, origins=0))
        await peer.expect(Opened, channel, "L-2")
        return channel

    await _churn_sessions(t, open_session, Close())
    await t.happy_path()
