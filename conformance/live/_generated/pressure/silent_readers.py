"""A peer that reads but sends nothing is timed out, however much the node sends to it (clause H-3)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import trio

from conformance.live._kit.client import open_stream, resume_at, solo_session
from conformance.live._kit.dimensions import register
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.voting import make_group
from conformance.live._kit.links import BEAT_MS, MAX_SLOWDOWN
from conformance.live._kit.peer import Peer
from conformance.live._kit.verifier import mock_verifier
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire.messages import Ping

MAX_TOKENS = 200
Traffic = tuple[Peer, Callable[[], Awaitable[object]]]
"""A peer, and a step that makes the node send something to it."""


async def _leader(t: LiveHarness, role: Role, **link: Any) -> Traffic:
    model = t.own_model()
    verifier = await mock_verifier(t, model, allowed=0)
    peer = await t.connect(role, models=(model.drafter().offer(),) * (role is Role.DRAFTER), **link)
    await peer.alive("H-2")
    stream = await open_stream(t, solo_session(t, max_tokens=MAX_TOKENS), peer=peer if role is Role.CLIENT else None)
    await stream.start()

    async def step() -> None:
        verifier.step()

    return peer, step


async def _voter(t: LiveHarness, role: Role, **link: Any) -> Traffic:
    group = await make_group(t, max_tokens=MAX_TOKENS)
    leader, log = await group.lead(), list(group.session.prompt)
    reader = await resume_at(await t.connect(role, **link), group, tuple(log))

    async def step() -> None:
        await leader.prepare(tuple(log), (5,))
        await leader.commit()
        log.append(5)

    return reader.peer, step


async def timed_out(t: LiveHarness, *, setup: Callable[..., Awaitable[Traffic]], role: Role) -> None:
    offered_ms = round(BEAT_MS * min(t.trial.slowness, MAX_SLOWDOWN))
    interval_s = min(offered_ms, (await t.hello()).limits.heartbeat_ms) / 1000
    peer, step = await setup(t, role, heartbeat_ms=offered_ms)
    peer.manual = True

    async def keep_sending() -> None:
        for _ in range(MAX_TOKENS - 1):
            await step()
            await trio.sleep(interval_s / 2)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_sending)
        await peer.expect(Ping, 0, "H-1", within=8 * interval_s)
        await peer.refused(0, "H-3", ErrorCode.HEARTBEAT_TIMEOUT, within=12 * interval_s)
        nursery.cancel_scope.cancel()


for _role, _peer, _setup in (
    (Role.LEADER, Role.CLIENT, _leader),
    (Role.LEADER, Role.DRAFTER, _leader),
    (Role.VOTER, Role.CLIENT, _voter),
):
    _name, _check = _peer.name.lower(), partial(timed_out, setup=_setup, role=_peer)
    register(
        "stalls",
        _role,
        f"{_name}-only-reads",
        f"A {_name} that only reads times out",
        "H-1 H-3",
        _check,
        since="draft-11",
    )
